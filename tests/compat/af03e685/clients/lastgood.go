// Package lastgood is a client of lastgood for Go 1.19 or newer, without dependencies. Copy this file into your project.
//
//	client := &lastgood.Client{Nodes: []string{"http://127.0.0.1:7801"}, Program: "game-server"}
//	room, err := client.Room(ctx, "room-17")
//	var state State
//	_, err = room.Load(ctx, &state)
//	state.Gold++
//	if err = room.Save(ctx, state); errors.Is(err, lastgood.ErrRolledBack) {
//		state = State{}
//		_, err = room.Load(ctx, &state)
//	}
package lastgood

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"regexp"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

var (
	// ErrRolledBack means that the state in memory may be the bad one. Drop it, and load the room again.
	ErrRolledBack = errors.New("lastgood: the room was rolled back")
	// ErrConflict means that another client has saved. Load the room, and make the change again.
	ErrConflict = errors.New("lastgood: another client has saved")
	// ErrUnknownOutcome means that a change may or may not have happened. Repeat it, or load the room to find out.
	ErrUnknownOutcome = errors.New("lastgood: the outcome is not known")
	// ErrRounded means that Load has put a long number into a float64, so that Save would change it.
	ErrRounded = errors.New("lastgood: a number was rounded")
)

// Refused is a refusal by a node. Code is one of docs/errors.md, or empty if a proxy has refused.
type Refused struct {
	Code, Detail string
	Epoch        int64
}

func (r *Refused) Error() string {
	return "lastgood: " + strings.TrimPrefix(r.Code+": "+r.Detail, ": ")
}

// unknown is both ErrUnknownOutcome and its cause, such as context.Canceled.
type unknown struct{ cause error }

func (u unknown) Error() string        { return ErrUnknownOutcome.Error() + ": " + u.cause.Error() }
func (u unknown) Is(target error) bool { return target == ErrUnknownOutcome }
func (u unknown) Unwrap() error        { return u.cause }

// Client talks to one cluster, or to a fleet. Many goroutines may use it.
type Client struct {
	Nodes     []string     // URLs of all nodes
	Program   string       // the author that `lastgood changed` shows
	Token     string       // if the nodes ask for one
	HTTP      *http.Client // if not that of this package
	UseNumber bool         // Load puts a number into an `any` as a json.Number, not as a float64
	at        atomic.Int64 // the node that has answered last
}

const (
	patience    = 30 * time.Second // for one call, on all nodes
	attemptTime = 10 * time.Second
	holderLost  = 5 * time.Second // a guard is rolled back if its process is silent for so long
	cleanupTime = 2 * time.Second // for a guard's requests that must outlast its context
)

var pooled = &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 256, IdleConnTimeout: time.Minute}}

// Room is one space with one state. Only one goroutine at a time may use it, except for Watch.
type Room struct {
	client         *Client
	name, path, id string
	etag           string // version of the state that the program has; only its own loads and saves change it
	lvc            int64
	rounded        string // a number that the last load could not keep
	guarded        string // within Guard: the epoch at its beginning
	unsettled      bool   // a guard has failed, and its rollback may be still to come
}

// Room opens a room, and creates it if there is none. A token that only reads can open one that exists.
func (c *Client) Room(ctx context.Context, name string) (*Room, error) {
	r := &Room{client: c, name: name, path: "/spaces/" + url.PathEscape(name), id: randomID()}
	var space struct{ Policy struct{ Conditional bool } }
	got, err := r.get(ctx, "?holder="+r.id) // waits for the rollback of a dead guard
	if err == nil {
		err = json.Unmarshal(got.body, &space)
	}
	settings := []byte(`{"policy": {"conditional": true}}`) // refuses careless writers too
	if refusal(err).Code == "not_found" {
		_, err = c.call(ctx, request{method: "PUT", path: r.path, body: settings})
		space.Policy.Conditional = err == nil
	}
	if (err == nil && !space.Policy.Conditional) || refusal(err).Code == "conflict" {
		if _, err = c.call(ctx, request{method: "PATCH", path: r.path, body: settings}); refusal(err).Code == "forbidden" {
			err = nil
		}
	}
	if err != nil {
		return nil, err
	}
	return r, nil
}

// Load decodes the state into an empty value. It returns false if none was saved yet.
func (r *Room) Load(ctx context.Context, state any) (found bool, err error) {
	if err = r.settle(ctx); err != nil {
		return false, err
	}
	got, err := r.get(ctx, "/state")
	if found = err == nil; !found && (refusal(err).Code != "not_found" || got.header.Get("ETag") == "") {
		return false, err
	}
	// The code in a guard that was rolled back is the bad version. It must not go on with the restored state.
	if r.guarded != "" && r.guarded != got.header.Get("X-Lastgood-Epoch") {
		return false, ErrRolledBack
	}
	rounded := ""
	if found {
		decoder := json.NewDecoder(bytes.NewReader(got.body))
		if r.client.UseNumber {
			decoder.UseNumber()
		}
		if err = decoder.Decode(state); err != nil {
			return false, err
		}
		rounded = roundedNumber(got.body, state)
	}
	r.rounded = rounded
	return found, r.know(got)
}

// Save replaces the state that was loaded or saved last. It returns ErrRolledBack or ErrConflict if the room has
// changed since.
func (r *Room) Save(ctx context.Context, state any) error {
	if r.rounded != "" {
		return fmt.Errorf("%w: load %s into an int64 or a json.Number, or set UseNumber", ErrRounded, r.rounded)
	}
	body, err := json.Marshal(&state)
	if err != nil {
		return err
	}
	// The condition keeps a repeated save from happening twice, so it needs no key. The id tells whose save has
	// happened. It is the same if the program repeats the call.
	sum := sha256.Sum256(append([]byte(r.id+r.etag), body...))
	txID := hex.EncodeToString(sum[:16])
	got, err := r.ifUnchanged(ctx, request{method: "PUT", path: r.path + "/state?tx_id=" + txID, body: body})
	if err == ErrConflict {
		got, err = r.savedBy(ctx, txID)
	}
	if err != nil {
		return err
	}
	return r.know(got)
}

// savedBy returns the next version if txID has made it, else ErrConflict. Any save may have been sent twice, since
// proxies repeat requests too.
func (r *Room) savedBy(ctx context.Context, txID string) (answer, error) {
	next := fmt.Sprint("?at=lvc:", r.lvc+1)
	var made struct {
		TxID string `json:"tx_id"`
	}
	got, err := r.get(ctx, "/moment"+next)
	switch {
	case err != nil:
	case json.Unmarshal(got.body, &made) != nil || made.TxID == "":
		err = errors.New("it is no longer known who saved")
	case made.TxID != txID:
		return got, ErrConflict
	default:
		got, err = r.get(ctx, "/state"+next)
	}
	if err != nil && !errors.Is(err, ErrUnknownOutcome) {
		err = unknown{err}
	}
	return got, err
}

// Delete deletes the room if it still has the state that was loaded or saved last. Otherwise it returns ErrRolledBack
// or ErrConflict. A room that is gone already is no error.
func (r *Room) Delete(ctx context.Context) error {
	_, err := r.ifUnchanged(ctx, request{method: "DELETE", path: r.path, key: randomID()})
	if refusal(err).Code == "not_found" {
		return nil
	}
	return err
}

// Guard runs block. The room rolls back to its present state if the block fails, panics or takes longer than deadline,
// if ctx ends, or if this process dies. Then Guard returns an error, and the room must be loaded again.
func (r *Room) Guard(ctx context.Context, label string, deadline time.Duration, block func() error) error {
	if err := r.settle(ctx); err != nil {
		return err
	}
	// An update that was opened unseen would roll later saves back. So the request for it outlasts ctx.
	holding, stop := outlast(ctx, cleanupTime)
	defer stop()
	holder := map[string]any{"id": randomID(), "lost_s": holderLost.Seconds()}
	wish, _ := json.Marshal(map[string]any{"label": label, "deadline_s": deadline.Seconds(), "holder": holder})
	got, err := r.client.call(holding, request{method: "POST", path: r.path + "/updates", body: wish, key: randomID()})
	var opened struct{ ID int64 }
	if err == nil {
		err = json.Unmarshal(got.body, &opened)
	}
	if err != nil {
		r.unsettled = errors.Is(err, ErrUnknownOutcome)
		if ctx.Err() != nil {
			return ctx.Err()
		}
		return err
	}
	update := fmt.Sprint(r.path, "/updates/", opened.ID)
	go func() {
		for pause(holding, holderLost/4) {
			_, _ = r.client.call(holding, request{method: "POST", path: update + "/hold", timeout: holderLost / 4})
		}
	}()
	confirmed := false
	r.guarded = got.header.Get("X-Lastgood-Epoch")
	defer func() {
		stop()
		if r.guarded, r.unsettled = "", !confirmed; !confirmed {
			aborting, cancel := context.WithTimeout(context.Background(), cleanupTime)
			defer cancel()
			// If this fails, the missing holds end the update.
			_, _ = r.client.call(aborting, request{method: "POST", path: update + "/abort", key: randomID()})
		}
	}()
	if err = ctx.Err(); err == nil {
		err = block()
	}
	if err == nil {
		_, err = r.client.call(ctx, request{method: "POST", path: update + "/confirm", key: randomID()})
	}
	confirmed = err == nil
	return err
}

// Version is a version of a room. A rollback changes Epoch.
type Version struct{ Epoch, LVC int64 }

// Watch calls changed with the present version, then with the newest one after each change, until ctx ends.
func (r *Room) Watch(ctx context.Context, changed func(Version)) error {
	for since, seen := "", (Version{}); ; {
		path := "/watch?space=" + url.QueryEscape(r.name) + since
		got, err := r.client.call(ctx, request{method: "GET", path: path, timeout: 2 * attemptTime})
		var found struct {
			Index  int64
			Spaces []Version
		}
		if err == nil {
			err = json.Unmarshal(got.body, &found)
		}
		if ctx.Err() != nil {
			return ctx.Err()
		} else if err != nil {
			return err
		}
		if since = fmt.Sprint("&wait=10s&index=", found.Index); found.Spaces == nil {
			since = "" // the node can't tell, so begin again
		}
		for _, now := range found.Spaces {
			if now != seen {
				seen = now
				changed(now)
			}
		}
	}
}

func (r *Room) get(ctx context.Context, rest string) (answer, error) {
	return r.client.call(ctx, request{method: "GET", path: r.path + rest})
}

// ifUnchanged makes a change on the condition that the room has the version that the program knows.
func (r *Room) ifUnchanged(ctx context.Context, change request) (answer, error) {
	if change.ifMatch = r.etag; r.etag == "" {
		return answer{}, errors.New("lastgood: load the room before you save or delete it")
	}
	if err := r.settle(ctx); err != nil {
		return answer{}, err
	}
	got, err := r.client.call(ctx, change)
	switch refused := refusal(err); {
	case refused.Code != "precondition_failed":
		return got, err
	case refused.Epoch != 0:
		return got, ErrRolledBack
	}
	return got, ErrConflict
}

// settle waits for the rollback of a guard that has failed. It returns the error of a ctx that has ended.
func (r *Room) settle(ctx context.Context) error {
	if !r.unsettled {
		return ctx.Err()
	}
	_, err := r.get(ctx, "?holder="+r.id)
	r.unsettled = err != nil
	return err
}

func (r *Room) know(got answer) (err error) {
	r.etag = strings.TrimPrefix(got.header.Get("ETag"), "W/") // from a proxy that compresses; nodes before 0.6 refuse it
	r.lvc, err = strconv.ParseInt(got.header.Get("X-Lastgood-LVC"), 10, 64)
	return err
}

type request struct {
	method, path string
	body         []byte
	ifMatch      string
	key          string        // with an idempotency key a change happens once, however often it is sent
	timeout      time.Duration // of one attempt
}

type answer struct {
	status int // 0 if none came
	header http.Header
	body   []byte
}

// misconfigured matches the errors of net/http that no retry cures. Most of them have no type.
var misconfigured = regexp.MustCompile(`x509: |remote error: tls: .*certificate|HTTP response to HTTPS|` +
	`invalid header field|unsupported protocol scheme|no Host in request|^parse "`)

// call sends the same request to one node after the other, until one decides it. With a *Refused it also returns the
// answer.
func (c *Client) call(ctx context.Context, r request) (answer, error) {
	if len(c.Nodes) == 0 {
		return answer{}, errors.New("lastgood: Nodes is empty")
	}
	var (
		open      bool  // an attempt may have changed something
		unreached int   // attempts in a row that got to no node
		hopeless  error // of one of these
	)
	fail := func(err error) error {
		if open {
			return unknown{err}
		}
		return err
	}
	for at, end := c.at.Load(), time.Now().Add(patience); ctx.Err() == nil; at++ {
		got, err := c.attempt(ctx, c.Nodes[at%int64(len(c.Nodes))], r)
		var network *net.OpError
		switch status := got.status; {
		case err == nil, status == 404, status == 409, status == 412: // these settle earlier attempts too
			c.at.Store(at)
			return got, err
		case status == 507, status != 0 && status < 500 && status != 429:
			return got, fail(err)
		case status == 0 && misconfigured.MatchString(err.Error()):
			unreached, hopeless = unreached+1, err
		case errors.As(err, &network) && network.Op == "dial":
			unreached++
		default:
			unreached, hopeless = 0, nil
			open = open || (r.method != "GET" && status != 429 && refusal(err).Code != "no_leader")
		}
		if hopeless != nil && unreached >= len(c.Nodes) { // one node's expired certificate does not stop the others
			return answer{}, fail(hopeless)
		}
		c.at.CompareAndSwap(at, at+1)
		if pause(ctx, 100*time.Millisecond) && time.Now().After(end) {
			return answer{}, fmt.Errorf("%w: %s %s: %v", ErrUnknownOutcome, r.method, r.path, err)
		}
	}
	return answer{}, fail(ctx.Err())
}

func (c *Client) attempt(ctx context.Context, node string, r request) (answer, error) {
	if r.timeout == 0 {
		r.timeout = attemptTime
	}
	ctx, cancel := context.WithTimeout(ctx, r.timeout)
	defer cancel()
	asked, err := http.NewRequestWithContext(ctx, r.method, strings.TrimSuffix(node, "/")+"/v1"+r.path, bytes.NewReader(r.body))
	if err != nil {
		return answer{}, err
	}
	asked.Header.Set("User-Agent", c.Program)
	if c.Token != "" {
		asked.Header.Set("Authorization", "Bearer "+c.Token)
	}
	if r.body != nil {
		asked.Header.Set("Content-Type", "application/json")
	}
	if r.ifMatch != "" {
		asked.Header.Set("If-Match", r.ifMatch)
	}
	if r.key != "" {
		asked.Header.Set("Idempotency-Key", r.key)
	}
	client := *pooled
	if c.HTTP != nil {
		client = *c.HTTP
	}
	client.CheckRedirect = follow
	response, err := client.Do(asked)
	if err != nil {
		return answer{}, err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return answer{}, err
	}
	got := answer{response.StatusCode, response.Header, body}
	if got.status < 300 {
		return got, nil
	}
	refused := &Refused{Detail: response.Status}
	_ = json.Unmarshal(body, refused) // the answer of a proxy has only its status
	return got, refused
}

// follow lets the token go along when a node of a fleet redirects to the cluster of the room. Without TLS it goes to
// no other host.
func follow(next *http.Request, via []*http.Request) error {
	if len(via) > 1 || next.Method != via[0].Method { // after a 301 a save would become a load, and seem to succeed
		return http.ErrUseLastResponse
	}
	token := via[0].Header.Get("Authorization")
	if token != "" && (next.URL.Scheme == "https" || next.URL.Hostname() == via[0].URL.Hostname()) {
		next.Header.Set("Authorization", token)
	}
	return nil
}

// roundedNumber returns a number of text that state, which was decoded from it, has only as the nearest float64.
func roundedNumber(text []byte, state any) string {
	var kept map[string]int
	for number, count := range numbers(text) {
		if len(number) <= 15 && !strings.ContainsAny(number, "eE") { // a float64 holds any 15 digits
			continue
		}
		value, _ := strconv.ParseFloat(number, 64)
		nearest, _ := json.Marshal(value)
		if digits(number) == digits(string(nearest)) {
			continue
		}
		if strings.Contains(number, ".") && digits(number) == digits(fmt.Sprintf("%.17g", value)) {
			continue // a float as C prints it: 0.10000000000000001 is 0.1
		}
		if kept == nil {
			again, _ := json.Marshal(state)
			kept = numbers(again)
		}
		if kept[number] < count && kept[string(nearest)] > 0 {
			return number
		}
	}
	return ""
}

// numbers counts how often each number stands in valid JSON.
func numbers(text []byte) map[string]int {
	counts := map[string]int{}
	for i := 0; i < len(text); i++ {
		if text[i] == '"' {
			for i++; i < len(text) && text[i] != '"'; i++ {
				if text[i] == '\\' {
					i++
				}
			}
		} else if text[i] == '-' || ('0' <= text[i] && text[i] <= '9') {
			end := len(text) - len(bytes.TrimLeft(text[i:], "0123456789+-.eE"))
			counts[string(text[i:end])]++
			i = end - 1
		}
	}
	return counts
}

// digits returns the significant digits of a number.
func digits(number string) string {
	mantissa, _, _ := strings.Cut(strings.ToLower(number), "e")
	return strings.Trim(strings.Replace(mantissa, ".", "", 1), "-0")
}

// outlast returns a context that ends some time after ctx.
func outlast(ctx context.Context, by time.Duration) (context.Context, context.CancelFunc) {
	later, cancel := context.WithCancel(context.Background())
	go func() {
		defer cancel()
		select {
		case <-ctx.Done():
			pause(later, by)
		case <-later.Done():
		}
	}()
	return later, cancel
}

// refusal returns the refusal that err is, else an empty one.
func refusal(err error) *Refused {
	refused := &Refused{}
	errors.As(err, &refused)
	return refused
}

// pause waits, and returns false if ctx ends first.
func pause(ctx context.Context, wait time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(wait):
		return true
	}
}

func randomID() string {
	var id [16]byte
	if _, err := rand.Read(id[:]); err != nil {
		panic(err)
	}
	return hex.EncodeToString(id[:])
}
