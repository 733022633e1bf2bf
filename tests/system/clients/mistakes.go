// Usage: mistakes SCENARIO URL NAME. Prints a line for the outcome of each step.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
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

func report[T any](value T, err error) {
	var refused *lastgood.Refused
	switch {
	case err == nil:
		fmt.Println(value)
	case errors.Is(err, lastgood.ErrRolledBack):
		fmt.Println("rolled back")
	case errors.Is(err, lastgood.ErrConflict):
		fmt.Println("conflict")
	case errors.Is(err, lastgood.ErrRounded):
		fmt.Println("rounded")
	case errors.As(err, &refused):
		fmt.Println(refused.Code)
	default:
		fmt.Println(err)
	}
}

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
	must(other.Load(ctx, &state{}))
	report(true, client.Put(ctx, name, state{-1}))
	report(true, other.Save(ctx, state{-1}))
	report(client.SaveBatch(ctx, []*lastgood.Room{other}, []any{state{-1}}))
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
			must(0, room.Save(ctx, loaded))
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
		var game, changed state
		must(room.Load(ctx, &game))
		for round := 0; round < 2; round++ {
			var fresh state
			must(0, room.Change(ctx, &changed, func() error { changed.Gold++; return nil }))
			must(room.Load(ctx, &state{}))
			report("ok", room.Save(ctx, &game))
			must(room.Load(ctx, &fresh))
			game.Gold = fresh.Gold + 1
			report("ok", room.Save(ctx, &game))
		}
		printGold()
	case "refresh-and-pause":
		room := must(client.Room(ctx, name))
		var game, fresh, other state
		must(room.Load(ctx, &game))
		must(0, room.Change(ctx, &other, func() error { other.Gold++; return nil }))
		report("ok", room.Save(ctx, &game))
		must(room.Load(ctx, &fresh))
		game = fresh
		must(room.Load(ctx, &other))
		other.Gold++
		must(0, room.Save(ctx, &other))
		report("ok", room.Save(ctx, &game))
		printGold()
	case "refresh-and-copy":
		room := must(client.Room(ctx, name))
		var game, fresh state
		must(room.Load(ctx, &game))
		must(0, room.Change(ctx, &fresh, func() error { fresh.Gold++; return nil }))
		report("ok", room.Save(ctx, &game))
		must(room.Load(ctx, &fresh))
		game = fresh
		report("ok", room.Save(ctx, game))
		report("ok", room.Save(ctx, &game))
	case "refresh-beside-a-spectator":
		room := must(client.Room(ctx, name))
		var game, fresh state
		var whole map[string]any
		must(room.Load(ctx, &game))
		must(0, room.Change(ctx, &whole, func() error { whole["gems"] = 7; return nil }))
		report("ok", room.Save(ctx, &game))
		hasLooked := make(chan bool)
		go func() { hasLooked <- must(room.Load(ctx, &map[string]any{})) }()
		<-hasLooked
		must(room.Load(ctx, &fresh))
		game = fresh
		report("ok", room.Save(ctx, &game))
		whole = nil
		must(room.Load(ctx, &whole))
		fmt.Println(whole["gems"])
	case "initialized-interface":
		room := must(client.Room(ctx, name))
		must(room.Load(ctx, &state{}))
		must(0, room.Save(ctx, map[string]any{"Wait": 5, "gems": 7}))
		match := struct{ Wait fmt.Stringer }{new(time.Duration)}
		must(room.Load(ctx, &match))
		report("ok", room.Save(ctx, &match))
		var whole map[string]any
		must(room.Load(ctx, &whole))
		fmt.Println(match.Wait, whole["gems"])
	case "copy":
		room := must(client.Room(ctx, name))
		var game state
		must(room.Load(ctx, &game))
		saved := make(chan error)
		game.Gold++
		must(0, room.Save(ctx, &state{game.Gold}))
		game.Gold++
		go func() { saved <- room.Save(ctx, game) }()
		must(0, <-saved)
		game.Gold += 2
		must(0, room.Save(ctx, &game))
		printGold()
	case "purchase-as-copy":
		room := must(client.Room(ctx, name))
		var game, loaded state
		must(room.Load(ctx, &game))
		must(room.Load(ctx, &loaded))
		must(0, room.Save(ctx, state{loaded.Gold + 1}))
		report("ok", room.Save(ctx, &game))
	case "shared-by-value":
		room := must(client.Room(ctx, name))
		maySave, done := make(chan bool), make(chan bool)
		for request := 0; request < 3; request++ {
			go func() {
				var loaded state
				done <- must(room.Load(ctx, &loaded))
				<-maySave
				loaded.Gold++
				report("ok", room.Save(ctx, loaded))
				done <- true
			}()
			<-done
		}
		for request := 0; request < 3; request++ {
			maySave <- true
			<-done
		}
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
