// Usage: handles SCENARIO. Checks heavily shared handles, with a store in memory. It prints only failures.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"runtime"
	"strings"
	"testing"

	"driver/lastgood"
)

// store has one space. The index is the version.
type store []struct{ state, txID string }

func (s *store) etag() string { return fmt.Sprintf(`"1.%d"`, len(*s)-1) }

func (s *store) state() string { return (*s)[len(*s)-1].state }

func (s *store) add(state, txID string) { *s = append(*s, struct{ state, txID string }{state, txID}) }

func (s *store) RoundTrip(request *http.Request) (*http.Response, error) {
	status, body := 200, "{}"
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

func load[State any](room *lastgood.Room) *State {
	state := new(State)
	_, err := room.Load(ctx, state)
	must(err)
	return state
}

// newWorker returns a function that runs each job in the same new goroutine, and waits for it.
func newWorker() func(job func()) {
	jobs, done := make(chan func()), make(chan bool)
	go func() {
		for job := range jobs {
			job()
			done <- true
		}
	}()
	return func(job func()) { jobs <- job; <-done }
}

type game struct {
	Gold int
	Name string `json:",omitempty"`
}

func byPointer(g *game) any     { return g }
func byValue(g *game) any       { return *g }
func byPointerCopy(g *game) any { copied := *g; return &copied }

var (
	forms  = []func(*game) any{byPointer, byValue, byPointerCopy}
	counts = []int{10, 100, 600} // on either side of each limit of a handle
)

var kept []*game

// byKeptPointer prevents the reuse of addresses, which would keep a handle below its limit.
func byKeptPointer(g *game) any { kept = append(kept, g); return g }

func gold(amount int) string { return fmt.Sprintf(`{"Gold":%d}`, amount) }

// expectOneWinner loads count states at one version, and then saves a coin with each.
func expectOneWinner(count int, form func(*game) any, nextWorker func() func(func())) {
	for _, step := range []int{1, count - 1} { // forward and backward
		room, stored := open(gold(0))
		games, workers := make([]*game, count), make([]func(func()), count)
		for i := range games {
			workers[i] = nextWorker()
			workers[i](func() { games[i] = load[game](room) })
		}
		acknowledged := 0
		for turn := 1; turn <= count; turn++ {
			i := turn * step % count
			games[i].Gold++
			workers[i](func() {
				if err := room.Save(ctx, form(games[i])); err == nil {
					acknowledged++
				} else {
					expect("the error", err, lastgood.ErrConflict)
				}
			})
		}
		expect("the number of acknowledged saves", acknowledged, 1)
		expect("the state", stored.state(), gold(1))
	}
}

func earn(room *lastgood.Room, form func(*game) any) {
	g := load[game](room)
	g.Gold++
	must(room.Save(ctx, form(g)))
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

// probe counts how often it is encoded.
type probe struct{ reads *int }

func (p probe) MarshalJSON() ([]byte, error) {
	if p.reads != nil {
		*p.reads++
	}
	return []byte("{}"), nil
}

func heapBytes() int64 {
	var stats runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}

var scenarios = map[string]func(){
	"many-requests": func() {
		for _, count := range counts {
			for _, form := range forms {
				expectOneWinner(count, form, newWorker)
			}
		}
	},
	"states-of-one-goroutine": func() {
		worker := newWorker()
		for _, count := range counts {
			expectOneWinner(count, byPointer, func() func(func()) { return worker })
		}
	},
	"slow-request": func() {
		for _, count := range counts {
			for _, form := range forms {
				room, stored := open(gold(0))
				slow := load[game](room)
				for i := 0; i < count; i++ {
					newWorker()(func() { earn(room, form) })
				}
				expect("the error", room.Save(ctx, form(slow)), lastgood.ErrConflict)
				expect("the state", stored.state(), gold(count))
			}
		}
	},
	"very-slow-request": func() {
		room, stored := open(gold(0))
		slow := load[game](room)
		for i := 0; i < 3000; i++ {
			newWorker()(func() { earn(room, byValue) })
			for other := 0; other < 64; other++ {
				go func() {}()
			}
		}
		expect("the error", room.Save(ctx, *slow), lastgood.ErrConflict)
		expect("the state", stored.state(), gold(3000))
	},
	"autosave-beside-spectators": func() {
		inTimer := func(job func()) { newWorker()(job) }
		for _, run := range []func(func()){newWorker(), inTimer} {
			for _, form := range forms {
				room, stored := open(gold(0))
				g := load[game](room)
				for g.Gold < 300 {
					g.Gold++
					run(func() { must(room.Save(ctx, form(g))) })
				}
				for round := 0; round < 3; round++ {
					for i := 0; i < 300; i++ {
						newWorker()(func() { load[game](room) })
					}
					runtime.GC()
					g.Gold++
					run(func() { must(room.Save(ctx, form(g))) })
				}
				must(room.Save(ctx, g))
				expect("the state", stored.state(), gold(303))
			}
		}
	},
	"copies-of-each-load": func() {
		for _, form := range forms {
			room, stored := open(gold(0))
			for i := 0; i < 600; i++ {
				earn(room, form)
				if i%50 == 0 {
					runtime.GC() // frees addresses for reuse
				}
			}
			expect("the state", stored.state(), gold(600))
		}
	},
	"refresh-of-forgotten-state": func() {
		room, stored := open(gold(0))
		g := load[game](room)
		for i := 0; i < 600; i++ {
			earn(room, byKeptPointer)
		}
		expect("the error", room.Save(ctx, g), lastgood.ErrConflict)
		g.Gold = load[game](room).Gold + 1
		must(room.Save(ctx, g))
		expect("the state", stored.state(), gold(601))
	},
	"retry-of-first-pointer-copy": func() {
		room, stored := open(gold(0))
		for i := 0; i < 600; i++ {
			earn(room, byKeptPointer)
		}
		byKeptPointer(load[game](room))
		expect("the error", room.Save(ctx, &game{Gold: 1}), lastgood.ErrConflict)
		byKeptPointer(load[game](room))
		must(room.Save(ctx, &game{}))
		expect("the state", stored.state(), gold(0))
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
		expect("the state", stored.state(), `{"Names":{"a":true},"new":1}`)
	},
	"private-copy": func() {
		type unit struct {
			HP    int
			Probe probe
		}
		room, stored := open(`[{"HP":1,"z":1},{"HP":2,"z":2}]`)
		reads := 0
		for i, live := 0, *load[[]unit](room); i < len(live); i++ {
			live[i].Probe.reads = &reads
		}
		must(room.Save(ctx, []unit{{HP: 2}}))
		expect("the number of reads of the live state", reads, 0)
		expect("the state", stored.state(), `[{"HP":2,"Probe":{},"z":2}]`)
	},
	"displaced-state": func() {
		const text = `[{"Gold":1,"z":1},{"Gold":2,"z":2}]`
		room, stored := open(text)
		load[[]*game](room)
		displaced := load[[]*game](room)
		for i := 0; i < 20; i++ {
			load[[]*game](room)
		}
		(*displaced)[0].Gold = 5
		expect("the error", room.Save(ctx, displaced), lastgood.ErrConflict)
		reloaded := load[[]*game](room)
		(*reloaded)[0].Gold = 5
		must(room.Save(ctx, reloaded))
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
		text := `{"new":1,"Items":[` + strings.Repeat(`{"Gold":1,"Name":"a name of about thirty letters"},`, 400) + `{}]}`
		room, _ := open(text)
		bytesBefore := heapBytes()
		for i := 0; i < 300; i++ {
			load[struct{ Items []game }](room)
		}
		if keptBytes := heapBytes() - bytesBefore; keptBytes > 50*int64(len(text)) {
			fmt.Println("a handle keeps", keptBytes, "bytes for a state of", len(text))
		}
		runtime.KeepAlive(room)
	},
}

func main() { scenarios[os.Args[1]]() }
