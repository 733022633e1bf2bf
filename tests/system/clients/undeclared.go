// Checks that Change and Save preserve undeclared fields and the order of keys, with a store in memory. It prints only failures.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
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
	response.Header().Set("ETag", `"1.1"`)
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
		response.WriteString(`{"saved":[{"etag":"\"1-1-1\""},{"etag":"\"1-1-1\""}]}`)
	} else if strings.HasSuffix(request.URL.Path, "/state") {
		if request.Method == "PUT" {
			body, err := io.ReadAll(request.Body)
			must(err)
			s[strings.Split(request.URL.Path, "/")[3]] = string(body)
		}
		response.WriteString(s[strings.Split(request.URL.Path, "/")[3]])
	} else {
		response.WriteString(`{"size":1}`)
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
	pay := func(a, b *player) { a.Gold--; b.Gold++ }
	expect(`[{"gold":1,"x":1},{"y":2,"z":3}]`, `[{"x":1},{"gold":1,"y":2,"z":3}]`, pay)
	expect(`[{"gold":1,"x":1},{"hand":{"y":2}}]`, `[{"x":1},{"gold":1,"hand":{"y":2}}]`, pay)
	hand := `[{"hand":{"n":1,"x":1}},{}]`
	expect(hand, `[{},{"extra":{"n":2,"x":1}}]`, func(a, b *player) { a.Hand.N++; a.Hand, b.Extra = nil, a.Hand })
	expect(hand, `[{},{}]`, func(a, _ *player) { a.Hand = nil })
	expect(hand, `null`, func(a, _ *player) { a.Hand = &item{N: 2} })
	slots := `[{"slots":{"1":{"n":1,"x":1},"2":{"n":2,"x":2}}},{}]`
	expect(slots, strings.Replace(slots, `"n":1`, `"n":5`, 1), func(a, _ *player) { s := a.Slots[1]; s.N = 5; a.Slots[1] = s })
	expect(slots, `null`, func(a, _ *player) { a.Slots = map[int]item{1: {N: 5}} })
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

func leadingFields() {
	for stored, expected := range map[string]string{
		`{"$id":1,"$type":"a","gold":1,"x":1}`:           `{"$id":1,"$type":"a","gold":2,"x":1}`,
		`{"$type":"a","gold":-1,"x":1}`:                  `{"$type":"a","x":1}`,
		`{"$type":"a","hand":{"$type":"b","n":1},"x":1}`: `{"$type":"a","gold":1,"hand":{"$type":"b","n":1},"x":1}`,
		`{"hand":{"$type":"b"}}`:                         `{"gold":1,"hand":{"$type":"b"}}`,
	} {
		if saved := trade("["+stored+",{}]", func(a, _ *player) { a.Gold++ }); saved != "["+expected+",{}]" {
			fmt.Println(stored, "became", saved, "instead of", expected)
		}
	}
}

func orderOfMapKeys() {
	type loose struct {
		Gold  int             `json:"gold"`
		Hand  any             `json:"hand"`
		Bag   []any           `json:"bag"`
		Slots map[string]item `json:"slots"`
	}
	const sword, shield = `{"type":"sword","damage":3}`, `{"type":"shield","armor":{"z":"\"}","a":[]}}`
	const stored = `{"gold":1,"hand":` + sword + `,"bag":[` + sword + `,` + shield + `],"slots":{"b":{"id":1,"x":1},"a":{}},"x":1}`
	const expected = `{"gold":1,"hand":{"type":"sword","damage":3,"age":1},"bag":[` + shield + `],"slots":{"b":{"id":1,"x":1},"a":{}},"x":1}`
	modify := func(a, _ *loose) { a.Hand.(map[string]any)["age"], a.Bag = 1, a.Bag[1:] }
	if saved := trade("["+stored+",{}]", modify); !strings.HasPrefix(saved, "["+expected) {
		fmt.Println(stored, "became", saved, "instead of", expected)
	}

	ctx, states := context.Background(), store{"a": ` { "\u00e9" : 1, "b": ` + sword + ` } `}
	client := &lastgood.Client{Nodes: []string{"http://127.0.0.1"}, HTTP: &http.Client{Transport: states}}
	room, err := client.Existing(ctx, "a")
	must(err)
	var state map[string]any
	_, err = room.Load(ctx, &state)
	must(err)
	for range 2 {
		if must(room.Save(ctx, &state)); states["a"] != `{"é":1,"b":`+sword+`}` {
			fmt.Println("a save has changed the order of", states["a"])
		}
	}
}

type unit struct {
	Name string `json:",omitempty"`
	X, Y int    `json:",omitempty"`
}

// expectOne changes a single state. An empty expectation means that the change is ambiguous.
func expectOne[State any](stored, expected string, modify func(State) State) {
	both := "[" + expected + ",null]"
	if expected == "" {
		both = "null"
	}
	expect("["+stored+",null]", both, func(a, _ *State) { *a = modify(*a) })
	expectSaves(stored, expected, func(s *State) any { *s = modify(*s); return s }, func(s *State) any { return s })
}

func replacedValues() {
	type seats = map[int]unit
	swap := func(s seats) seats { a, b := s[1], s[2]; a.X--; b.X--; return seats{1: b, 2: a} }
	moveAndClear := func(s seats) seats { a := s[1]; a.X++; return seats{1: {}, 2: a} }
	named := `{"1":{"Name":"a","X":10,"z":1},"2":{"Name":"b","X":20,"z":2}}`
	expectOne(named, `{"2":{"Name":"a","X":9,"z":1},"1":{"Name":"b","X":19,"z":2}}`, swap)
	expectOne(named, "", moveAndClear)
	expectOne(named, "", func(s seats) seats { s[1] = unit{Name: "cy", X: 10}; return s })
	expectOne(named, "", func(s seats) seats { a, b := s[1], s[2]; a.Name, b.Name = b.Name, a.Name; return seats{1: a, 2: b} })
	type teams = [2]struct{ Name, Team string }
	match := `[{"Name":"ann","Team":"red","z":1},{"Name":"bob","Team":"blue","z":2}]`
	expectOne(match, strings.Replace(match, "red", "blue", 1), func(s *teams) *teams { s[0].Team = s[1].Team; return s })
	expectOne(match, "", func(s *teams) *teams { s[0].Name, s[1].Name = s[1].Name, s[0].Name; return s })
	unnamed := `{"1":{"X":10,"Y":1,"z":1},"2":{"X":20,"Y":2,"z":2}}`
	expectOne(unnamed, "", swap)
	expectOne(unnamed, "", moveAndClear)
	expectOne(`{"1":{"X":4,"Y":3,"z":1},"2":{"X":7,"Y":3}}`, "", func(s map[int]*unit) map[int]*unit {
		return map[int]*unit{2: s[2], 3: {X: 100, Y: s[1].Y}}
	})
	expect(`[{"M":{"kind":"duel","z":1}},{"M":{}}]`, `null`, func(a, _ *struct{ M item }) { a.M = item{Kind: "raid"} })
}

func valuesWithoutIdentity() {
	type seats = map[int]unit
	type sides struct{ A, B unit }
	overwrite := func(s seats) seats { s[1] = unit{X: 7, Y: 8}; return s }
	stored := `{"1":{"X":10,"Y":1,"z":1},"2":{"X":20,"Y":2,"z":2}}`
	expectOne(stored, "", overwrite)
	expectOne(stored, "", func(s seats) seats {
		return seats{1: {X: s[2].X + 1, Y: s[2].Y + 5}, 2: {X: s[1].X + 1, Y: s[1].Y + 5}}
	})
	expectOne(`{"1":{"X":1},"2":{"X":5,"z":2}}`, "", func(s seats) seats { return seats{1: {X: s[2].X + 1}} })
	expectOne(`{"A":{"X":10,"z":1},"B":{"X":20,"z":2}}`, "", func(s *sides) *sides { s.A.X++; s.B.X++; s.A, s.B = s.B, s.A; return s })
	expectOne(`[{"X":1,"z":1},{"X":2,"z":2}]`, "", func(s []unit) []unit { s[1] = unit{X: 9}; return s })

	expectOne(stored, strings.ReplaceAll(stored, "0", "5"), func(s seats) seats { a, b := s[1], s[2]; a.X += 5; b.X += 5; return seats{1: a, 2: b} })
	expectOne(`{"1":{"X":1},"2":{"X":2,"z":2}}`, `{"1":{"X":7,"Y":8},"2":{"X":2,"z":2}}`, overwrite)
	expectOne(`{"A":{"z":1},"B":{"X":5}}`, `{"A":{"X":1,"Y":1,"z":1},"B":{"X":5}}`, func(s *sides) *sides { s.A.X++; s.A.Y++; return s })
	expect(`[{"W":{"gold":5,"z":1}},{"W":{"gold":9,"z":2}}]`, `[{"W":{"gold":4,"z":1}},{"W":{"gold":10,"z":2}}]`,
		func(a, b *struct{ W wallet }) { a.W.Gold--; b.W.Gold++ })
	type match struct {
		Phase string
		Units []unit
	}
	for _, room := range []string{`[{"M":{"Phase":"open","Units":[{"Name":"a"}],"z":1}}`, `[{"M":{"Phase":"open","Units":[]},"z":1}`} {
		rooms := room + `,{"M":{"Phase":"","Units":[]}}]`
		expect(rooms, strings.Replace(rooms, "open", "over", 1), func(a, _ *struct{ M match }) { a.M.Phase = "over" })
	}
}

func editedSlices() {
	expire := func(s []unit) []unit { s[1].X--; return s[1:] }
	expectOne(`[{"Name":"p","X":1,"z":1},{"Name":"p","X":2,"z":2}]`, `[{"Name":"p","X":1,"z":2}]`, expire)
	expectOne(`[{"X":1,"z":1},{"X":2,"z":2}]`, "", expire)
	expectOne(`[{"X":1,"Y":2,"z":1}]`, `[{"X":2,"Y":2,"z":1}]`, func(s []unit) []unit { s[0].X++; return s })
	trail := `[{"X":1,"z":1},{"X":2,"z":2},{"X":3,"z":3}]`
	expectOne(trail, `[{"X":2,"z":2},{"X":3,"z":3},{"X":4}]`, func(s []unit) []unit { return append(s[1:], unit{X: 4}) })
	expectOne(trail, "", func(s []unit) []unit { s[0].X++; s[1].X++; s[2].X++; return s })
	bob, edited := `{"Name":"bob","X":2,"z":2}`, `{"Name":"ann","X":9,"z":1}`
	chat, post := `[{"Name":"ann","X":1,"z":1},`+bob+`]`, unit{Name: "ann", X: 9}
	expectOne(chat, `[`+edited+`,`+bob+`,{"Name":"ann","X":9}]`, func(s []unit) []unit { s[0].X = 9; return append(s, post) })
	expectOne(chat, `[`+bob+`,`+edited+`]`, func(s []unit) []unit { s[0].X = 9; s[0], s[1] = s[1], s[0]; return s })
	advanced := `[` + bob + `,{"Name":"ann","X":9}]`
	expectOne(chat, advanced, func(s []unit) []unit { return append(s[1:], post) })
	expectOne(chat, advanced, func(s []unit) []unit { copy(s, s[1:]); s[1] = post; return s })
	expectOne(chat, advanced, func(s []*unit) []*unit { return append(s[1:], &post) })
	expectOne(chat, "", func(s []*unit) []*unit { first := *s[0]; first.X = 9; return append(s[1:], &first) })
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

type filler func(*lastgood.Client, *lastgood.Room, any) error

func byLoad(_ *lastgood.Client, room *lastgood.Room, state any) error {
	_, err := room.Load(context.Background(), state)
	return err
}

func byGet(client *lastgood.Client, _ *lastgood.Room, state any) error {
	_, err := client.Get(context.Background(), "a", state)
	return err
}

func byChange(_ *lastgood.Client, room *lastgood.Room, state any) error {
	return room.Change(context.Background(), state, func() error { return nil })
}

func expectSaves[State any](stored, expected string, edits ...func(*State) any) {
	expectSavesAfter(byLoad, stored, expected, edits...)
	expectSavesAfter(byChange, stored, expected, edits...)
}

// expectSavesAfter fills a state, and saves what each edit returns. An empty expectation means that a save is ambiguous.
func expectSavesAfter[State any](fill filler, stored, expected string, edits ...func(*State) any) {
	ctx, states := context.Background(), store{"a": stored}
	client := &lastgood.Client{Nodes: []string{"http://127.0.0.1"}, HTTP: &http.Client{Transport: states}}
	room, _ := client.Existing(ctx, "a")
	var state State
	must(fill(client, room, &state))
	for _, edit := range edits {
		before := states["a"]
		err := room.SaveFrom(ctx, edit(&state), &state)
		if errors.Is(err, lastgood.ErrAmbiguous) && states["a"] == before {
			if expected != "" {
				fmt.Println(stored, "was not saved as", expected, err)
			}
			return
		}
		must(err)
	}
	if expected == "" || !reflect.DeepEqual(parse(states["a"]), parse(expected)) {
		fmt.Println(stored, "was saved as", states["a"], "instead of", expected)
	}
}

func saves() {
	const stored = `{"gold":1,"gems":12.345678901234567891,"bag":[{"id":1,"rune":"a"},{"id":2,"rune":"b"}]}`
	earn := func(p *player) any { p.Gold++; return p }
	swap := func(p *player) any { p.Bag[0], p.Bag[1] = p.Bag[1], p.Bag[0]; return *p }
	for _, fill := range []filler{byLoad, byGet, byChange} {
		expectSavesAfter(fill, stored, `{"gold":3,"gems":12.345678901234567891,"bag":[{"id":2,"rune":"b"},{"id":1,"rune":"a"}]}`,
			earn, swap, earn)
		expectSavesAfter(fill, stored, `{"gems":12.345678901234567891}`, func(*player) any { return &player{} })
		expectSavesAfter(fill, `{"x":1,"GOLD":1,"y":[2]}`, `{"x":1,"y":[2]}`, earn, earn, func(*player) any { return player{} })
		expectSavesAfter(fill, `{"x":1}`, `null`, func(*player) any { return (*player)(nil) })
		expectSavesAfter(fill, `{"gems":5,"bag":[{"n":1,"rune":"a"},{"n":2,"rune":"b"}]}`, "",
			func(p *player) any { p.Bag = []item{{N: 7}, {N: 8}}; return p })
		expectSavesAfter(fill, `[{"Name":"a","z":1},{"Name":"b","z":2},{"Name":"c"}]`, `[{"Name":"b","z":2},{"Name":"c"}]`,
			func(s *[]*unit) any { *s = (*s)[1:]; return s })
	}
	expectSaves(stored, `{"gold":1,"gems":12.345678901234567891,"bag":[{"id":1,"rune":"a"},{"id":2}]}`,
		func(p *player) any { p.Bag = p.Bag[:1]; return p },
		func(p *player) any { p.Bag = append(p.Bag, item{ID: 2}); return p })
	expectSaves(`{"hand":{"n":1,"x":1}}`, `{"extra":{"n":2,"x":1}}`,
		func(p *player) any { p.Hand, p.Extra = nil, p.Hand; return p },
		func(p *player) any { p.Extra.(*item).N++; return p })
	expectSaves(`[{"X":1,"z":1},{"X":2,"z":2}]`, "", func(s *[]unit) any { (*s)[0].X++; return (*s)[:1] })
}

func savesOfOtherTypes() {
	saveJSON := func(text string) func(*player) any { return func(*player) any { return parse(text) } }
	const stored = `{"gold":1,"gems":2,"hand":{"n":1,"x":1},"bag":[{"kind":"axe","x":2},{"kind":"cap","x":3}]}`
	expectSaves(stored, `{"gold":1,"gems":2}`, func(p *player) any { return p.wallet })
	expectSaves(stored, `{"gems":2,"hand":{"n":5,"x":1},"bag":[{"kind":"cap","x":3}]}`,
		saveJSON(`{"new":1,"hand":{"n":2},"bag":[{"kind":"axe"},{"kind":"cap"}]}`), saveJSON(`{"hand":{"n":5},"bag":[{"kind":"cap"}]}`))
	expectSaves(stored, `{"gems":7,"hand":{"n":1,"x":8}}`, saveJSON(`{"gems":7,"hand":{"n":1,"x":8}}`))
	expectSaves(`{"gems":2,"x":1}`, `{"Gems":7,"x":1}`, saveJSON(`{"Gems":7}`))
	expectSaves(stored, "", saveJSON(`{"bag":[{"kind":"bow"},{"kind":"cap"}]}`))
	expectSaves(stored, "", saveJSON(`{"gold":"much"}`))
	expectSaves(`{"gems":2}`, "", saveJSON(`[1]`))
}

// Without the loaded strings, an item that was modified and moved to the other end looks like a capped slice that advances.
func savesWithoutLoadedStrings() {
	const board = `[{"Name":"ann","X":30,"z":1},{"Name":"bob","X":20,"z":2},{"Name":"cy","X":10,"z":3}]`
	for _, move := range []func([]unit) []unit{
		func(s []unit) []unit { s[2].X += 50; return []unit{s[2], s[0], s[1]} },
		func(s []unit) []unit { s[0].X = 1; return append(s[1:], s[0]) },
	} {
		expectSavesAfter(byGet, board, "", func(s *[]unit) any { *s = move(*s); return s })
		expectSaves(board, "", func(s *[]unit) any { return [3]unit(move(*s)) })
	}
	expectSavesAfter(byGet, `[{"id":1,"n":1,"x":1},{"id":2,"n":2,"x":2}]`, `[{"id":2,"n":2,"x":2},{"id":3,"n":1}]`,
		func(s *[]item) any { *s = append((*s)[1:], item{ID: 3, N: 1}); return s })
}

func main() {
	saves()
	savesWithoutLoadedStrings()
	savesOfOtherTypes()
	examples()
	leadingFields()
	orderOfMapKeys()
	replacedValues()
	valuesWithoutIdentity()
	editedSlices()
	randomChanges()
}
