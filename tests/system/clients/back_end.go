// Like driver.go, for the calls that were added in 0.7.0. A command is `verb:room,room:argument`.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"driver/lastgood"
)

type state struct {
	Gold int    `json:"gold"`
	Pad  string `json:"pad,omitempty"`
	ID   any    `json:"id,omitempty"`
}

var (
	ctx          = context.Background()
	prefix       = os.Args[1]
	client       = &lastgood.Client{Nodes: os.Args[2:], Token: os.Getenv("TOKEN"), UseNumber: os.Getenv("FLOATS") == ""}
	handles      = map[string]*lastgood.Room{}
	loaded       = map[*lastgood.Room]*state{}
	calls        atomic.Int64
	listedRooms  []*lastgood.Room
	listedNames  []string
	listedStates []any
)

func describe(err error) string {
	var refused *lastgood.Refused
	switch {
	case err == lastgood.ErrRolledBack:
		return "rolled back"
	case err == lastgood.ErrConflict:
		return "conflict"
	case errors.Is(err, lastgood.ErrUnknownOutcome):
		return "unknown"
	case errors.As(err, &refused):
		return refused.Code
	}
	return err.Error()
}

// change gives the first room one coin, and takes one from each other room.
func change(rooms []*lastgood.Room, then func(*state) error) (output []string, err error) {
	states, pointers := make([]state, len(rooms)), []any{}
	for i := range states {
		pointers = append(pointers, &states[i])
	}
	modify := func() (err error) {
		calls.Add(1)
		states[0].Gold += 2
		for i := 0; i < len(states) && err == nil; i++ {
			if states[i].Gold--; then != nil {
				err = then(&states[i])
			}
		}
		return err
	}
	if len(rooms) == 1 {
		err = rooms[0].Change(ctx, pointers[0], modify)
	} else {
		err = client.Change(ctx, rooms, pointers, modify)
	}
	for _, changed := range states {
		output = append(output, strconv.Itoa(changed.Gold))
	}
	return output, err
}

func concurrently(count int, orders ...[]*lastgood.Room) (err error) {
	results := make(chan error, count*len(orders))
	for i := 0; i < cap(results); i++ {
		go func(rooms []*lastgood.Room) { _, err := change(rooms, nil); results <- err }(orders[i%len(orders)])
	}
	for i := 0; i < cap(results) && err == nil; i++ {
		err = <-results
	}
	return err
}

func run(verb, names, argument string) (output []string, err error) {
	var rooms []*lastgood.Room
	for _, name := range strings.Fields(strings.ReplaceAll(names, ",", " ")) {
		if handles[name] == nil {
			if handles[name], err = client.Room(ctx, prefix+name); err != nil {
				return nil, err
			}
		}
		rooms = append(rooms, handles[name])
	}
	number, _ := strconv.Atoi(argument)
	switch verb {
	case "change":
		return change(rooms, nil)
	case "calls":
		output = []string{fmt.Sprint(calls.Load())}
	case "concurrently":
		err = concurrently(number, rooms)
	case "crosswise":
		err = concurrently(number, rooms, []*lastgood.Room{rooms[1], rooms[0]})
	case "failing":
		return change(rooms, func(*state) error { return lastgood.ErrConflict })
	case "slow":
		return change(rooms, func(*state) error { time.Sleep(1050 * time.Millisecond); return nil })
	case "nested":
		return change(rooms, func(*state) error { _, err := change(rooms[len(rooms)-1:], nil); return err })
	case "pad":
		return change(rooms, func(s *state) error { s.Pad = strings.Repeat("x", number); return nil })
	case "guarded":
		err = rooms[0].Guard(ctx, "v2", 10*time.Minute, func() (err error) { output, err = change(rooms, nil); return err })
	case "existing":
		_, err = client.Existing(ctx, prefix+argument)
	case "load":
		loaded[rooms[0]] = &state{}
		_, err = rooms[0].Load(ctx, loaded[rooms[0]])
	case "save":
		loaded[rooms[0]].Gold = -1
		err = rooms[0].Save(ctx, loaded[rooms[0]])
	case "list", "parts":
		listedRooms, listedNames, listedStates = nil, nil, nil
		visit := func(row lastgood.Listed) (err error) {
			decoded, name, text := &state{}, row.Space[len(prefix):], string(row.State)
			if verb == "list" {
				err = row.Decode(decoded)
				text = strconv.Itoa(decoded.Gold)
			} else if row.State != nil {
				err = row.Decode(new(any))
			}
			listedRooms, listedNames, listedStates = append(listedRooms, row.Room), append(listedNames, name), append(listedStates, decoded)
			output = append(output, name+"="+text)
			return err
		}
		if verb == "list" {
			err = client.States(ctx, prefix, argument, visit)
		} else {
			err = client.StateParts(ctx, prefix, "", argument, visit)
		}
	case "batch":
		for _, listed := range listedStates {
			listed.(*state).Gold = number
		}
		failures, err := client.SaveBatch(ctx, listedRooms, listedStates)
		for _, name := range listedNames {
			if failure := failures[prefix+name]; failure != nil {
				output = append(output, name+"="+describe(failure))
			}
		}
		return output, err
	case "close":
		for i := 0; i < len(listedRooms) && err == nil; i++ {
			err = listedRooms[i].Delete(ctx)
		}

	// These commands have no equivalent in JavaScript.
	case "panic":
		defer func() { err = fmt.Errorf("%v", recover()) }()
		return change(rooms, func(*state) error { panic("panicked") })
	case "no-pointer":
		err = rooms[0].Change(ctx, map[string]int{}, nil)
	case "impatient":
		return change(rooms, func(*state) error {
			short, cancel := context.WithTimeout(ctx, 50*time.Millisecond)
			defer cancel()
			queued := make(chan error)
			go func() { queued <- rooms[0].Change(short, &state{}, nil) }()
			return <-queued
		})
	default:
		panic("unknown command " + verb)
	}
	return output, err
}

func main() {
	if os.Getenv("NO_PAUSE") != "" { // through JSON, because released clients lack the field
		_ = json.Unmarshal([]byte(`{"NoPause": true}`), client)
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		fields := strings.Split(lines.Text()+"::", ":")
		if output, err := run(fields[0], fields[1], fields[2]); err != nil {
			fmt.Println(describe(err))
		} else if output == nil {
			fmt.Println("ok")
		} else {
			fmt.Println(strings.Join(output, ","))
		}
	}
}
