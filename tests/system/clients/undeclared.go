// Checks that Change preserves undeclared fields, with a store in memory. It prints only failures.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand"
	"net/http"
	"net/http/httptest"
	"reflect"
	"strings"
	"time"

	"driver/lastgood"
)

type store map[string]string

func (s store) RoundTrip(request *http.Request) (*http.Response, error) {
	response := httptest.NewRecorder()
	response.Header().Set("X-Lastgood-LVC", "1")
	if request.Method == "POST" {
		var body struct {
			Saves []struct {
				Space string
				State json.RawMessage
			}
		}
		must(json.NewDecoder(request.Body).Decode(&body))
		for _, save := range body.Saves {
			s[save.Space] = string(save.State)
		}
	} else if strings.HasSuffix(request.URL.Path, "/state") {
		response.WriteString(s[strings.Split(request.URL.Path, "/")[3]])
	} else {
		response.WriteString("{}")
	}
	return response.Result(), nil
}

func must(err error) {
	if err != nil {
		panic(err)
	}
}

func parse(text string) (value any) {
	decoder := json.NewDecoder(strings.NewReader(text))
	decoder.UseNumber()
	must(decoder.Decode(&value))
	return value
}

// trade takes and returns a JSON array of two states. It returns "null" if the change is ambiguous.
func trade[State any](stored string, modify func(a, b *State)) string {
	var texts []json.RawMessage
	must(json.Unmarshal([]byte(stored), &texts))
	ctx, states := context.Background(), store{"a": string(texts[0]), "b": string(texts[1])}
	client := &lastgood.Client{Nodes: []string{"http://127.0.0.1"}, HTTP: &http.Client{Transport: states}}
	first, _ := client.Existing(ctx, "a")
	second, _ := client.Existing(ctx, "b")
	var a, b State
	err := client.Change(ctx, []*lastgood.Room{first, second}, []any{&a, &b}, func() error { modify(&a, &b); return nil })
	if errors.Is(err, lastgood.ErrAmbiguous) && states["a"] == string(texts[0]) {
		return "null"
	}
	must(err)
	return "[" + states["a"] + "," + states["b"] + "]"
}

func expect[State any](stored, expected string, modify func(a, b *State)) {
	if saved := trade(stored, modify); !reflect.DeepEqual(parse(saved), parse(expected)) {
		fmt.Println(stored, "became", saved, "instead of", expected)
	}
}

type item struct {
	ID   int    `json:"id,omitempty"`
	Kind string `json:"kind,omitempty"`
	N    int    `json:"n,omitempty"`
}

type wallet struct {
	Gold int `json:"gold,omitempty"`
}

type player struct {
	wallet
	Bag    []item       `json:"bag,omitempty"`
	Slots  map[int]item `json:"slots,omitempty"`
	Hand   *item        `json:"hand,omitempty"`
	Seen   *time.Time   `json:"seen,omitempty"`
	Extra  any          `json:"extra,omitempty"`
	Hidden int          `json:"-"`
}

func examples() {
	rest := `"Hidden":76561198000000001,"seen":"2026-01-01T00:00:00Z","extra":{"a":[{}]},"hand":{"x":1}},{}]`
	expect(`[{"GOLD":5,`+rest, `[{`+rest, func(a, _ *player) { a.Gold = 0 })
	hand := `[{"hand":{"n":1,"x":1}},{}]`
	expect(hand, `[{},{"extra":{"n":2,"x":1}}]`, func(a, b *player) { a.Hand.N++; a.Hand, b.Extra = nil, a.Hand })
	expect(hand, `[{},{}]`, func(a, _ *player) { a.Hand = nil })
	expect(hand, `null`, func(a, _ *player) { a.Hand = &item{N: 2} })
	slots := `[{"slots":{"1":{"n":1,"x":1},"2":{"n":2,"x":2}}},{}]`
	expect(slots, `[{"slots":{"1":{"n":5,"x":1}}},{}]`, func(a, _ *player) { a.Slots = map[int]item{1: {N: 5}} })
	expect(slots, `null`, func(a, _ *player) { a.Slots[1], a.Slots[2] = a.Slots[2], a.Slots[1] })
	bag := `[{"bag":[{"kind":"axe","x":1},{"kind":"cap","x":2}]},{}]`
	expect(bag, strings.Replace(bag, `"x":2`, `"x":2,"n":1`, 1), func(a, _ *player) { a.Bag[1].N++ })
	expect(bag, `[{"bag":[{"kind":"cap","x":2}]},{"bag":[{"kind":"axe","x":1}]}]`, func(a, b *player) { a.Bag, b.Bag = a.Bag[1:], a.Bag[:1] })
	expect(bag, `null`, func(a, _ *player) { a.Bag[0] = item{Kind: "bow"} })
	twins := `[{"bag":[{"x":1},{"x":2}]},{}]`
	expect(twins, `[{"bag":[{"x":1},{"x":2},{}]},{}]`, func(a, _ *player) { a.Bag = append(a.Bag, item{}) })
	expect(twins, `null`, func(a, _ *player) { a.Bag = a.Bag[1:] })
	expect(`[{"bag":[{"n":1,"x":1},{"n":2,"x":2}]},{}]`, `null`, func(a, _ *player) { a.Bag[0].N++; a.Bag[1].N-- })
	expect(`[[{"id":1,"x":1},{"id":2,"x":2}],[]]`, `[[{"id":2,"x":2},{"id":3}],[]]`, func(a, _ *[]item) { *a = append((*a)[1:], item{ID: 3}) })
}

// play edits, shuffles, moves and removes items. The steps depend only on the seed.
func play[Item any](seed int64, edit func(*Item)) func(a, b *[]Item) {
	return func(a, b *[]Item) {
		random := rand.New(rand.NewSource(seed))
		for steps := random.Intn(6); steps > 0 && len(*a) > 0; steps, a, b = steps-1, b, a {
			switch i := random.Intn(len(*a)); random.Intn(4) {
			case 0:
				edit(&(*a)[i])
			case 1:
				random.Shuffle(len(*a), reflect.Swapper(*a))
			case 2:
				*b = append(*b, (*a)[i])
				fallthrough
			default:
				*a = append((*a)[:i], (*a)[i+1:]...)
			}
		}
	}
}

// A typed change must have the same result as one of the complete data. Only values without an ID may be refused.
func randomChanges() {
	type anonymous struct {
		Kind string `json:"kind"`
		N    int    `json:"n"`
	}
	stored := `[[{"id":1,"kind":"a","n":1,"x":1},{"id":2,"kind":"b","n":1},{"id":3,"kind":"c","n":2,"x":3}],
		[{"id":4,"kind":"d","n":1,"x":4},{"id":5,"kind":"e","n":2,"x":[5]}]]`
	for seed := int64(0); seed < 300; seed++ {
		expected := trade(stored, play(seed, func(m *map[string]any) { (*m)["n"] = (*m)["n"].(float64) + 1 }))
		expect(stored, expected, play(seed, func(i *item) { i.N++ }))
		expect(stored, expected, play(seed, func(i **anonymous) { (*i).N++ }))
		if byValue := play(seed, func(i *anonymous) { i.N++ }); trade(stored, byValue) != "null" {
			expect(stored, expected, byValue)
		}
	}
}

func main() {
	examples()
	randomChanges()
}
