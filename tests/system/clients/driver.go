// Runs the commands of tests/system/sdk/test_clients.py with the example client: one a line, and a line of answer for each.
// It must compile with the released clients too.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"syscall"
	"time"

	"driver/lastgood"
)

var (
	ctx, cancel = context.WithCancel(context.Background())
	lines       = bufio.NewScanner(os.Stdin)
	client      = &lastgood.Client{Nodes: os.Args[2:], Program: "game", Token: os.Getenv("TOKEN")}
	room        *lastgood.Room
	versions    chan lastgood.Version
	state       struct {
		Gold int `json:"gold"`
	}
)

func run(command string) (told any, err error) {
	if room == nil {
		if room, err = client.Room(ctx, os.Args[1]); err != nil {
			return nil, err
		}
	}
	switch command {
	case "load":
		state.Gold = 0
		_, err := room.Load(ctx, &state)
		return state.Gold, err
	case "earn":
		state.Gold++
		fallthrough
	case "save":
		return state.Gold, room.Save(ctx, &state)
	case "copy":
		return copyAs(new(any))
	case "copy-typed":
		return copyAs(&struct {
			ID    int64       `json:"id"`
			Money json.Number `json:"money"`
			X     float64     `json:"x"`
		}{})
	case "use-number":
		return "ok", json.Unmarshal([]byte(`{"UseNumber": true}`), client)
	case "delete":
		return "deleted", any(room).(interface{ Delete(context.Context) error }).Delete(ctx)
	case "guard":
		defer func() {
			if value := recover(); value != nil {
				told = value
			}
		}()
		return "confirmed", room.Guard(ctx, "v2", 10*time.Minute, func() error { fmt.Println("guarded"); return serve() })
	case "cancel":
		cancel()
		return "ok", nil
	case "renew": // SIGUSR1 cancels the new context
		ctx, cancel = signal.NotifyContext(context.Background(), syscall.SIGUSR1)
		return "ok", nil
	}
	if versions == nil {
		versions = make(chan lastgood.Version)
		go func() { panic(room.Watch(ctx, func(now lastgood.Version) { versions <- now })) }()
	}
	return (<-versions).LVC, nil
}

func copyAs(value any) (any, error) {
	if _, err := room.Load(ctx, value); err != nil {
		return nil, err
	}
	return "copied", room.Save(ctx, value)
}

func serve() error {
	for lines.Scan() && lines.Text() != "end" {
		switch lines.Text() {
		case "fail":
			return errors.New("failed")
		case "panic":
			panic("panicked")
		}
		switch told, err := run(lines.Text()); {
		case err == nil:
			fmt.Println(told)
		case err == lastgood.ErrRolledBack:
			fmt.Println("rolled back")
		case err == lastgood.ErrConflict:
			fmt.Println("conflict")
		case err == context.Canceled:
			fmt.Println("canceled")
		case errors.Is(err, lastgood.ErrUnknownOutcome) && errors.Is(err, context.Canceled):
			fmt.Println("canceled, unknown")
		case errors.Is(err, lastgood.ErrUnknownOutcome):
			fmt.Println("unknown")
		default:
			fmt.Println(err)
		}
	}
	return nil
}

func main() { _ = serve() }
