// Usage: handles SCENARIO. Checks heavily shared handles, with a store in memory. It prints only failures.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"driver/lastgood"
)

// store has one space. The index is the version.
type store []struct{ state, txID string }

func (s *store) etag() string { return fmt.Sprintf(`"1.%d"`, len(*s)-1) }

func (s *store) state() string { return (*s)[len(*s)-1].state }

func (s *store) add(state, txID string) { *s = append(*s, struct{ state, txID string }{state, txID}) }

func (s *store) RoundTrip(request *http.Request) (*http.Response, error) {
	status, body := 200, `{"size":1}`
	switch {
	case request.Method == "PUT" && request.Header.Get("If-Match") != s.etag():
		status, body = 412, `{"code":"precondition_failed","status":412}`
	case request.Method == "PUT":
		state, err := io.ReadAll(request.Body)
		must(err)
		s.add(string(state), request.URL.Query().Get("tx_id"))
	case strings.HasSuffix(request.URL.Path, "/state"):
		body = s.state()
	case strings.HasSuffix(request.URL.Path, "/moment"):
		var version int
		fmt.Sscanf(request.URL.Query().Get("at"), "lvc:%d", &version)
		body = fmt.Sprintf(`{"tx_id":%q}`, (*s)[version].txID)
	}
	response := httptest.NewRecorder()
	response.Header().Set("X-Lastgood-LVC", fmt.Sprint(len(*s)-1))
	response.Header().Set("ETag", s.etag())
	if status != 200 {
		response.Header().Set("Content-Type", "application/problem+json")
	}
	response.WriteHeader(status)
	response.WriteString(body)
	return response.Result(), nil
}

var ctx = context.Background()

func must(err error) {
	if err != nil {
		panic(err)
	}
}

func expect(what string, actual, expected any) {
	if actual != expected {
		fmt.Println(what, "is", actual, "instead of", expected)
	}
}

func open(state string) (*lastgood.Room, *store) {
	stored := &store{{}, {state: state}}
	client := &lastgood.Client{Nodes: []string{"http://127.0.0.1"}, HTTP: &http.Client{Transport: stored}}
	room, err := client.Existing(ctx, "a")
	must(err)
	return room, stored
}

func fill(room *lastgood.Room, state any) {
	_, err := room.Load(ctx, state)
	must(err)
}

func load[State any](room *lastgood.Room) *State {
	state := new(State)
	fill(room, state)
	return state
}

type game struct {
	Gold int
	Name string `json:",omitempty"`
}

var global game

func gold(amount int) string { return fmt.Sprintf(`{"Gold":%d}`, amount) }

func expectMissingBase(err error) {
	expect("the absence of a base", errors.Is(err, lastgood.ErrMissingBase), true)
}

// queue appends what it decodes.
type queue struct{ orders []string }

func (q queue) MarshalJSON() ([]byte, error) { return json.Marshal(q.orders) }

func (q *queue) UnmarshalJSON(text []byte) error {
	var orders []string
	err := json.Unmarshal(text, &orders)
	q.orders = append(q.orders, orders...)
	return err
}

// registry can only be decoded once it has been initialized.
type registry map[string]bool

func (r registry) UnmarshalJSON([]byte) error { r["a"] = true; return nil }

func heapBytes() int64 {
	var stats runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}

var scenarios = map[string]func(){
	"many-requests": func() {
		room, stored := open(gold(0))
		games := make([]game, 600)
		for i := range games {
			_, err := room.Load(ctx, &games[i])
			must(err)
			games[i].Gold++
		}
		runtime.GC()
		must(room.Save(ctx, &games[300]))
		for i := range games[:300] {
			expect("the error", room.Save(ctx, &games[i]), lastgood.ErrConflict)
		}
		expect("the state", stored.state(), gold(1))
	},
	"reused-addresses": func() {
		room, _ := open(gold(0))
		for range 5 {
			for range 300 {
				load[game](room)
			}
			runtime.GC()
			for range 300 {
				expectMissingBase(room.Save(ctx, &game{}))
			}
		}
	},
	"kinds-of-variables": func() {
		room, stored := open(gold(0))
		var server struct {
			first  game
			client lastgood.Client
		}
		server.client.Nodes, server.client.HTTP = []string{"http://127.0.0.1"}, &http.Client{Transport: stored}
		_, err := server.client.Get(ctx, "a", &server.first)
		must(err)
		var pointer *game
		for _, variable := range []any{&global, &pointer, new(any), new(struct{})} {
			_, err := room.Load(ctx, variable)
			must(errors.Join(err, room.Save(ctx, variable)))
		}
		_, err = room.Load(ctx, &pointer)
		must(errors.Join(err, room.Save(ctx, pointer)))
		expectMissingBase(room.Save(ctx, &pointer.Gold))
		expectMissingBase(room.Save(ctx, *pointer))
		expectMissingBase(room.SaveFrom(ctx, pointer, *pointer))
		expect("the state", stored.state(), gold(0))
	},
	"reload": func() {
		type table struct {
			sync.Mutex
			Seats  map[string]int
			Banned bool `json:",omitempty"`
			Port   int  `json:"-"`
		}
		room, stored := open(`{"Seats":{"ann":1},"Banned":true}`)
		plain, withDefault := load[table](room), &game{Name: "default"}
		plain.Port = 80
		plain.Lock()
		stored.add(`{"Seats":{"bob":2}}`, "other")
		for _, variable := range []any{withDefault, withDefault, plain} {
			_, err := room.Load(ctx, variable)
			must(err)
		}
		must(room.Save(ctx, plain))
		plain.Unlock()
		expect("the state", fmt.Sprint(stored.state(), plain.Port, withDefault.Name), `{"Seats":{"bob":2}}80default`)
		stored.add(`{"Seats":5}`, "other")
		_, err := room.Load(ctx, plain)
		expect("the acceptance of a wrong type", err == nil, false)
		expectMissingBase(room.Save(ctx, plain))
	},
	"reload-of-an-initialized-map": func() {
		room, stored := open(`{"Bag":{"sword":1}}`)
		player, whole := struct{ Bag map[string]int }{map[string]int{}}, map[string]any{}
		fill(room, &player)
		fill(room, &whole)
		stored.add(`{}`, "other")
		player.Bag["hat"]++
		expect("the error", room.Save(ctx, &player), lastgood.ErrConflict)
		whole["hat"] = 1
		expect("the error", room.SaveFrom(ctx, whole, &whole), lastgood.ErrConflict)
		fill(room, &player)
		fill(room, &whole)
		player.Bag["hat"]++
		expect("the states", fmt.Sprint(player, whole), "{map[hat:1]} map[]")
	},
	"defaults-after-a-load": func() {
		room, stored := open(gold(1))
		state := load[game](room)
		for range 2 {
			*state = game{Name: "default"}
			fill(room, state)
			must(room.Save(ctx, state))
			expect("the state", stored.state(), `{"Gold":1,"Name":"default"}`)
			stored.add(gold(1), "other")
		}
	},
	"single-decoding": func() {
		const text = `{"Orders":["a"],"new":1}`
		room, stored := open(text)
		must(room.Save(ctx, load[struct{ Orders queue }](room)))
		expect("the state", stored.state(), text)

		room, _ = open(`{"new":1,"Gold":"none"}`)
		_, err := room.Load(ctx, &game{})
		expect("the type of the error", fmt.Sprintf("%T", err), "*json.UnmarshalTypeError")

		room, _ = open(`{"new":1,"Gold":5}`)
		_, err = room.Load(ctx, &struct {
			Gold int `json:",string"`
		}{})
		expect("the acceptance of an unquoted number", err == nil, false)

		room, stored = open(`{"new":1,"Names":{"a":true}}`)
		initialized := struct{ Names registry }{registry{}}
		_, err = room.Load(ctx, &initialized)
		must(err)
		must(room.Save(ctx, &initialized))
		expect("the state", stored.state(), `{"new":1,"Names":{"a":true}}`)
	},
	"pointers-after-other-loads": func() {
		const text = `[{"Gold":1,"z":1},{"Gold":2,"z":2}]`
		room, stored := open(text)
		first := load[[]*game](room)
		for range 300 {
			load[[]*game](room)
		}
		runtime.GC()
		(*first)[0].Gold = 5
		must(room.Save(ctx, first))
		expect("the state", stored.state(), strings.Replace(text, "1", "5", 1))
	},
	"cost-of-top-level-field": func() {
		type world struct{ Items []game }
		countAllocations := func(undeclared string) (counts [3]float64) {
			text := `{"Items":[` + strings.Repeat(`{"Gold":1,"Name":"ann"},`, 1000) + `{"Gold":1}]` + undeclared + `}`
			room, stored := open(text)
			w := load[world](room)
			for i, call := range []func() error{
				func() error { return room.Save(ctx, w) },
				func() error { return room.Save(ctx, load[world](room)) },
				func() error { return room.Change(ctx, w, func() error { return nil }) },
			} {
				counts[i] = testing.AllocsPerRun(3, func() { must(call()) })
			}
			expect("the state", stored.state(), text)
			return counts
		}
		plainCounts := countAllocations("")
		for i, count := range countAllocations(`,"new":1`) {
			if count > 3*plainCounts[i] {
				fmt.Println("call", i, "allocates", count, "times instead of", plainCounts[i])
			}
		}
	},
	"discarded-loads": func() {
		type node struct {
			Name  string
			World any `json:"-"`
		}
		type world struct {
			Items []*node
			Extra any
		}
		text := `{"Items":[` + strings.Repeat(`{"Name":"a name of about thirty letters"},`, 100) + `{"new":1}]}`
		room, _ := open(text)
		bytesBefore := heapBytes()
		for i := range 100 {
			w := &world{}
			if i%2 == 0 {
				w.Extra = &node{}
			}
			_, err := room.Load(ctx, w)
			must(err)
			w.Items[0].World = w
		}
		// Cleanups run in the background after a collection.
		for deadline := time.Now().Add(time.Minute); heapBytes()-bytesBefore > 30*int64(len(text)); {
			if time.Now().After(deadline) {
				fmt.Println("a client keeps", heapBytes()-bytesBefore, "bytes for a state of", len(text))
				break
			}
		}
		runtime.KeepAlive(room)
	},
}

func main() { scenarios[os.Args[1]]() }
