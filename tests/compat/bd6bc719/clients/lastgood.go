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
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"sync/atomic"
	"time"
)

var (
	// ErrRolledBack means that the state in memory may be the bad one. Drop it, and load the room again.
	ErrRolledBack = errors.New("lastgood: the room was rolled back")
	// ErrConflict means that another client has saved. Load the room, and make the change again.
	ErrConflict = errors.New("lastgood: another client has saved")
	// ErrUnknownOutcome means that a change may or may not have happened. Load the room to find out.
	ErrUnknownOutcome = errors.New("lastgood: the outcome is not known")
)

// Refused is a refusal by a node. Code is one of docs/errors.md.
type Refused struct {
	Code, Detail string
	Epoch        int64
}

func (r *Refused) Error() string { return "lastgood: " + r.Code + ": " + r.Detail }

// Client talks to one cluster, or to a fleet. Many goroutines may use it.
type Client struct {
	Nodes   []string     // URLs of all nodes
	Program string       // the author that `lastgood changed` shows
	Token   string       // if the nodes ask for one
	HTTP    *http.Client // if not that of this package
	at      atomic.Int64
}

const (
	patience    = 30 * time.Second // for one call, on all nodes
	attemptTime = 10 * time.Second
	holderLost  = 5 * time.Second // a guard is rolled back if its process is silent for so long
)

var pooled = &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 256, IdleConnTimeout: time.Minute}}

type request struct {
	method, path string
	body         any
	header       map[string]string
	timeout      time.Duration // of one attempt
}

type answer struct {
	body     []byte
	header   http.Header
	repeated bool // an earlier attempt may have had an effect
}

// call sends the same request to one node after the other, until one decides it. With a *Refused it also returns the
// answer.
func (c *Client) call(ctx context.Context, r request) (answer, error) {
	var body []byte
	if r.body != nil {
		var err error
		if body, err = json.Marshal(r.body); err != nil {
			return answer{}, err
		}
	}
	if r.timeout == 0 {
		r.timeout = attemptTime
	}
	for end, repeated := time.Now().Add(patience), false; ; repeated = true {
		at := c.at.Load()
		got, decided, err := c.attempt(ctx, c.Nodes[at%int64(len(c.Nodes))], r, body)
		if got.repeated = repeated; decided {
			return got, err
		}
		c.at.CompareAndSwap(at, at+1)
		if !pause(ctx, 100*time.Millisecond) || time.Now().After(end) {
			return answer{}, fmt.Errorf("%w: %s %s: %v", ErrUnknownOutcome, r.method, r.path, err)
		}
	}
}

func (c *Client) attempt(ctx context.Context, node string, r request, body []byte) (got answer, decided bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, r.timeout)
	defer cancel()
	asked, err := http.NewRequestWithContext(ctx, r.method, node+"/v1"+r.path, bytes.NewReader(body))
	if err != nil {
		return got, true, err
	}
	asked.Header.Set("User-Agent", c.Program)
	if c.Token != "" {
		asked.Header.Set("Authorization", "Bearer "+c.Token)
	}
	if body != nil {
		asked.Header.Set("Content-Type", "application/json")
	}
	for name, value := range r.header {
		asked.Header.Set(name, value)
	}
	client := *pooled
	if c.HTTP != nil {
		client = *c.HTTP
	}
	client.CheckRedirect = follow
	response, err := client.Do(asked)
	if err != nil {
		return got, false, err
	}
	defer response.Body.Close()
	got.header = response.Header
	if got.body, err = io.ReadAll(response.Body); err != nil || response.StatusCode < 300 {
		return got, err == nil, err
	}
	refused := &Refused{Detail: response.Status}
	_ = json.Unmarshal(got.body, refused) // the answer of a proxy has only its status
	return got, response.StatusCode < 500 && response.StatusCode != http.StatusTooManyRequests, refused
}

// follow lets the token go along when a node of a fleet redirects to the cluster of the room. Without TLS it goes to
// no other host.
func follow(next *http.Request, via []*http.Request) error {
	if len(via) > 1 {
		return http.ErrUseLastResponse
	}
	token := via[0].Header.Get("Authorization")
	if token != "" && (next.URL.Scheme == "https" || next.URL.Hostname() == via[0].URL.Hostname()) {
		next.Header.Set("Authorization", token)
	}
	return nil
}

// change has an idempotency key, so it happens once, however often it is sent.
func (c *Client) change(ctx context.Context, path string, body any) (answer, error) {
	return c.call(ctx, request{method: "POST", path: path, body: body, header: map[string]string{"Idempotency-Key": randomID()}})
}

// Room is one space with one state. Only one goroutine at a time may use it, except for Watch.
type Room struct {
	client             *Client
	name, path, holder string
	etag               string // version of the state that the program has; only its own loads and saves change it
	lvc                int64
	guarded            string // within Guard: the epoch at its beginning
}

// Room opens a room, and creates it if there is none.
func (c *Client) Room(ctx context.Context, name string) (*Room, error) {
	r := &Room{client: c, name: name, path: "/spaces/" + url.PathEscape(name), holder: randomID()}
	settings := map[string]any{"policy": map[string]any{"conditional": true}} // refuses careless writers too
	_, err := c.call(ctx, request{method: "PUT", path: r.path, body: settings})
	if refusal(err).Code == "conflict" {
		_, err = c.call(ctx, request{method: "PATCH", path: r.path, body: settings})
	}
	if err == nil {
		_, err = r.get(ctx, "?holder="+r.holder) // waits for the rollback of a dead guard
	}
	if err != nil {
		return nil, err
	}
	return r, nil
}

// Load decodes the state into an empty value. It returns false if none was saved yet.
func (r *Room) Load(ctx context.Context, state any) (found bool, err error) {
	got, err := r.get(ctx, "/state")
	if found = err == nil; !found && (refusal(err).Code != "not_found" || got.header.Get("ETag") == "") {
		return false, err
	}
	// The code in a guard that was rolled back is the bad version. It must not go on with the restored state.
	if r.guarded != "" && r.guarded != got.header.Get("X-Lastgood-Epoch") {
		return false, ErrRolledBack
	}
	if found {
		if err = json.Unmarshal(got.body, state); err != nil {
			return false, err
		}
	}
	return found, r.know(got, nil)
}

// Save replaces the state that was loaded or saved last. It returns ErrRolledBack or ErrConflict if the room has
// changed since.
func (r *Room) Save(ctx context.Context, state any) error {
	if r.etag == "" {
		return errors.New("lastgood: load the room before you save it")
	}
	// The condition keeps a repeated save from happening twice. So it needs no key, of which nodes keep only so many.
	name, condition := randomID(), map[string]string{"If-Match": r.etag}
	got, err := r.client.call(ctx, request{method: "PUT", path: r.path + "/state?tx_id=" + name, body: &state, header: condition})
	switch refused := refusal(err); {
	case refused.Code != "precondition_failed":
		return r.know(got, err)
	case refused.Epoch != 0:
		return ErrRolledBack
	case !got.repeated:
		return ErrConflict
	}
	// An attempt without an answer may have made the next version.
	next := fmt.Sprint("?at=lvc:", r.lvc+1)
	var made struct {
		TxID string `json:"tx_id"`
	}
	if got, err = r.get(ctx, "/moment"+next); err != nil || json.Unmarshal(got.body, &made) != nil || made.TxID == "" {
		return ErrUnknownOutcome
	}
	if made.TxID != name {
		return ErrConflict
	}
	return r.know(r.get(ctx, "/state"+next))
}

// Guard runs block. The room rolls back to its present state if the block fails, takes longer than deadline, or this
// process dies. Then Guard returns an error, and the room must be loaded again.
func (r *Room) Guard(ctx context.Context, label string, deadline time.Duration, block func() error) error {
	holder := map[string]any{"id": r.holder, "lost_s": holderLost.Seconds()}
	got, err := r.client.change(ctx, r.path+"/updates", map[string]any{"label": label, "deadline_s": deadline.Seconds(), "holder": holder})
	var opened struct{ ID int64 }
	if err == nil {
		err = json.Unmarshal(got.body, &opened)
	}
	if err != nil {
		return err
	}
	update := fmt.Sprint(r.path, "/updates/", opened.ID)
	holding, stop := context.WithCancel(context.Background())
	r.guarded = got.header.Get("X-Lastgood-Epoch")
	defer func() { r.guarded = ""; stop() }()
	go func() {
		for pause(holding, holderLost/4) {
			_, _ = r.client.call(holding, request{method: "POST", path: update + "/hold", timeout: holderLost / 4})
		}
	}()
	if err = block(); err == nil {
		_, err = r.client.change(ctx, update+"/confirm", nil)
	}
	if err != nil {
		_, _ = r.client.change(ctx, update+"/abort", nil) // else the missing holds end it
	}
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

func (r *Room) know(got answer, err error) error {
	if err == nil {
		r.etag = got.header.Get("ETag")
		r.lvc, err = strconv.ParseInt(got.header.Get("X-Lastgood-LVC"), 10, 64)
	}
	return err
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
