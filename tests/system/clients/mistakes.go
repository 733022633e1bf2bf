// Usage: mistakes SCENARIO URL NAME. Prints a line for the outcome of each step.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"driver/lastgood"
)

type state struct {
	Gold int `json:"gold"`
}

var (
	ctx    = context.Background()
	client = &lastgood.Client{Nodes: os.Args[2:3]}
	name   = os.Args[3]
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func describe(value any, err error) string {
	var refused *lastgood.Refused
	switch {
	case err == nil:
		return fmt.Sprint(value)
	case errors.Is(err, lastgood.ErrRolledBack):
		return "rolled back"
	case errors.Is(err, lastgood.ErrConflict):
		return "conflict"
	case errors.Is(err, lastgood.ErrMissingBase):
		return "missing base"
	case errors.Is(err, lastgood.ErrUnknownOutcome):
		return "unknown"
	case errors.Is(err, lastgood.ErrRounded):
		return "rounded"
	case errors.As(err, &refused):
		return refused.Code
	}
	return err.Error()
}

func report[T any](value T, err error) { fmt.Println(describe(value, err)) }

func printGold() {
	var stored state
	if must(client.Get(ctx, name, &stored)) {
		fmt.Println(stored.Gold)
	} else {
		fmt.Println("missing")
	}
}

// writeAll writes in every possible way through the client and a new handle.
func writeAll() {
	other := must(client.Room(ctx, name))
	var base state
	must(other.Load(ctx, &base))
	report(true, client.Put(ctx, name, state{-1}))
	report(true, other.Put(ctx, state{-1}))
	report(true, other.SaveFrom(ctx, state{-1}, &base))
	report(client.SaveBatchFrom(ctx, []*lastgood.Room{other}, []any{state{-1}}, []any{&base}))
	report(true, other.Change(ctx, &state{}, func() error { return nil }))
	report(true, other.Delete(ctx))
	report(client.Delete(ctx, name))
}

func main() {
	switch os.Args[1] {
	case "by-name":
		printGold()
		report(client.Delete(ctx, name))
		printGold()
		report(client.Delete(ctx, name))
		report(client.Delete(ctx, ""))
		report(client.Get(ctx, ".", &state{}))
	case "rounded":
		report(client.Get(ctx, name, new(any)))
	case "sequential":
		room := must(client.Room(ctx, name))
		for round := 0; round < 3; round++ {
			var unused, loaded state
			must(room.Load(ctx, &unused))
			must(room.Load(ctx, &loaded))
			must(0, room.Save(ctx, &loaded))
			loaded.Gold++
			must(0, room.SaveFrom(ctx, loaded, &loaded))
		}
	case "shared":
		room := must(client.Room(ctx, name))
		states := []*state{{}, {}, {}}
		for _, loaded := range states {
			must(room.Load(ctx, loaded))
		}
		for _, loaded := range states {
			loaded.Gold++
		}
		report("ok", room.Save(ctx, states[0]))
		report("ok", room.Save(ctx, states[1]))
		report("ok", must(client.SaveBatch(ctx, []*lastgood.Room{room}, []any{states[2]}))[name])
		printGold()
	case "concurrent":
		room := must(client.Room(ctx, name))
		var requests sync.WaitGroup
		for request := 0; request < 8; request++ {
			requests.Add(1)
			go func() {
				defer requests.Done()
				for err := lastgood.ErrConflict; err == lastgood.ErrConflict; {
					var loaded state
					must(room.Load(ctx, &loaded))
					loaded.Gold++
					err = room.Save(ctx, &loaded)
				}
			}()
		}
		requests.Wait()
		printGold()
	case "refresh":
		room := must(client.Room(ctx, name))
		var game, fresh state
		must(room.Load(ctx, &game))
		must(0, room.Change(ctx, &fresh, func() error { fresh.Gold++; return nil }))
		for range 3 {
			report("ok", room.Save(ctx, &game))
			report("ok", room.Save(ctx, &game))
			must(room.Load(ctx, &fresh))
			game = fresh
		}
		game.Gold++
		report("ok", room.SaveFrom(ctx, &game, &fresh))
		report("ok", room.Save(ctx, &game))
		printGold()
	case "refresh-of-a-base":
		room := must(client.Room(ctx, name))
		var game, fresh state
		must(room.Load(ctx, &game))
		must(0, room.Change(ctx, &fresh, func() error { fresh.Gold++; return nil }))
		for range 3 {
			must(room.Load(ctx, &fresh))
			game = fresh
			report("ok", room.SaveFrom(ctx, state{game.Gold + 1}, &game))
		}
	case "retries-after-a-shared-base":
		room := must(client.Room(ctx, name))
		var shared, fresh state
		must(room.Load(ctx, &shared))
		must(0, room.Change(ctx, &fresh, func() error { fresh.Gold++; return nil }))
		for range 4 {
			shared.Gold++
			report("ok", room.SaveFrom(ctx, state{}, &shared))
			must(room.Load(ctx, &fresh))
			must(0, room.SaveFrom(ctx, state{fresh.Gold + 1}, &fresh))
		}
	case "constants-in-a-reused-name":
		constants := []*state{{1}, {2}}
		for range 2 {
			must(client.Delete(ctx, name))
			room := must(client.Room(ctx, name))
			for _, constant := range constants {
				report("ok", room.Save(ctx, constant))
			}
		}
		printGold()
	case "shared-base":
		room := must(client.Room(ctx, name))
		var base state
		must(room.Load(ctx, &base))
		var requests sync.WaitGroup
		outcomes := make([]string, 3)
		for i := range outcomes {
			requests.Go(func() { outcomes[i] = describe("ok", room.SaveFrom(ctx, state{base.Gold + 1}, &base)) })
		}
		requests.Wait()
		slices.Sort(outcomes)
		fmt.Println(strings.Join(outcomes, ","))
		report("ok", must(client.SaveBatchFrom(ctx, []*lastgood.Room{room}, []any{state{11}}, []any{&base}))[name])
		report(client.SaveBatch(ctx, []*lastgood.Room{room}, []any{state{11}}))
	case "retry-of-a-copy": // the test makes the outcome of the first save unknown
		room := must(client.Room(ctx, name))
		var base state
		must(room.Load(ctx, &base))
		for range 3 {
			report("ok", room.SaveFrom(ctx, state{base.Gold + 1}, &base))
		}
	case "put":
		room := must(client.Room(ctx, name))
		report("ok", room.Put(ctx, state{20}))
		_ = must(client.Room(ctx, name)).Guard(ctx, "v2", 10*time.Minute, func() error {
			return errors.Join(client.Put(ctx, name, state{-1}), errors.New("failed"))
		})
		report("ok", room.Put(ctx, state{30}))
		must(room.Load(ctx, &state{}))
		game := state{40}
		report("ok", room.Put(ctx, &game))
		report("ok", room.Save(ctx, &game))
		err := room.Put(ctx, &game)
		fmt.Println(describe("ok", err), strings.Contains(err.Error(), "use Change"))
		printGold()
	case "recreated": // the test deletes the room, or rolls back its creation, after the first line; it then closes stdin
		var game state
		must(must(client.Room(ctx, name)).Load(ctx, &game))
		fmt.Println("loaded")
		must(io.ReadAll(os.Stdin))
		loading, fresh := must(client.Room(ctx, name)), must(client.Room(ctx, name))
		must(loading.Load(ctx, &state{}))
		report("ok", loading.Save(ctx, &game))
		report("ok", fresh.Save(ctx, &game))
	case "missing-room":
		var ann, bob state
		must(client.Get(ctx, name+"-new", &ann))
		must(client.Get(ctx, name+"-new", &bob))
		room := must(client.Room(ctx, name+"-new"))
		report("ok", room.Save(ctx, &ann))
		report("ok", room.Save(ctx, &bob))
	case "listed":
		must(0, client.States(ctx, name, "", func(row lastgood.Listed) error {
			var listed state
			must(0, row.Decode(&listed))
			report("ok", row.Room.Save(ctx, state{listed.Gold + 1}))
			report("ok", row.Room.Save(ctx, state{listed.Gold + 2}))
			return nil
		}))
		printGold()
	case "listed-with-undeclared-field":
		must(0, client.Put(ctx, name, map[string]any{"gold": 10, "email": "ann@example.org"}))
		must(0, client.States(ctx, name, "", func(row lastgood.Listed) error {
			var listed state
			must(0, row.Decode(&listed))
			report("ok", row.Room.Save(ctx, listed))
			report("ok", row.Room.Save(ctx, map[string]any{"gold": 11}))
			return nil
		}))
		var whole map[string]any
		must(client.Get(ctx, name, &whole))
		fmt.Println(whole)
	case "overlay":
		must(0, client.Put(ctx, name+"-override", map[string]any{"gems": 1}))
		for _, override := range []string{"-override", "-missing"} {
			var settings struct{ Gold, Gems int }
			must(client.Get(ctx, name, &settings))
			must(client.Get(ctx, name+override, &settings))
			fmt.Println(settings)
		}
	case "constant":
		initial := &state{1}
		for round := range 4 {
			if round == 3 {
				initial.Gold++ // it is now the state of the deleted room
			}
			must(client.Delete(ctx, name))
			room := must(client.Room(ctx, name))
			must(room.Load(ctx, &state{}))
			report("ok", room.Save(ctx, initial))
		}
	case "reducer":
		room := must(client.Room(ctx, name))
		var game state
		must(room.Load(ctx, &game))
		next := state{game.Gold + 1}
		must(0, room.SaveFrom(ctx, &next, &game))
		game = next
		err := room.SaveFrom(ctx, state{game.Gold + 1}, &game)
		fmt.Println(describe("ok", err), strings.Contains(err.Error(), "state = next; Save(ctx, &state)"))
		must(room.Load(ctx, &game))
		for range 2 {
			game = state{game.Gold + 1}
			report("ok", room.Save(ctx, &game))
		}
	case "unseen-rollback":
		room := must(client.Room(ctx, name))
		_ = must(client.Room(ctx, name)).Guard(ctx, "v2", 10*time.Minute, func() error {
			return errors.Join(client.Put(ctx, name, state{-1}), errors.New("failed"))
		})
		must(0, room.Change(ctx, &state{}, func() error { return nil }))
		err := room.Put(ctx, state{30})
		fmt.Println(describe("ok", err), strings.Contains(err.Error(), "call Load on this handle"))
		must(room.Load(ctx, &state{}))
		report("ok", room.Put(ctx, state{30}))
	case "initialized-interface":
		must(0, client.Put(ctx, name, map[string]any{"Wait": 5, "gems": 7}))
		room := must(client.Room(ctx, name))
		match := struct{ Wait fmt.Stringer }{new(time.Duration)}
		must(room.Load(ctx, &match))
		report("ok", room.Save(ctx, &match))
		must(client.Get(ctx, name, &match))
		report("ok", room.Save(ctx, &match))
		var whole map[string]any
		must(room.Load(ctx, &whole))
		fmt.Println(match.Wait, whole["gems"])
	case "guard": // the test aborts the update after the first line, and then closes stdin
		err := must(client.Room(ctx, name)).Guard(ctx, "v2", 10*time.Minute, func() error {
			report(true, client.Put(ctx, name, state{20}))
			must(io.ReadAll(os.Stdin))
			writeAll()
			return nil
		})
		if err != nil {
			fmt.Println("failed")
		}
		printGold()
		report(true, client.Put(ctx, name, state{30}))
	}
}
