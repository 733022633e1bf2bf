// Runs the commands of tests/system/test_clients.py with the example client: one a line, and a line of answer for each.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"driver/lastgood"
)

var (
	ctx      = context.Background()
	lines    = bufio.NewScanner(os.Stdin)
	room     *lastgood.Room
	versions chan lastgood.Version
	state    struct {
		Gold int `json:"gold"`
	}
)

func run(command string) (any, error) {
	switch command {
	case "load":
		state.Gold = 0
		_, err := room.Load(ctx, &state)
		return state.Gold, err
	case "earn":
		state.Gold++
		return state.Gold, room.Save(ctx, state)
	case "guard":
		return "confirmed", room.Guard(ctx, "v2", 10*time.Minute, func() error { fmt.Println("guarded"); return serve() })
	}
	if versions == nil {
		versions = make(chan lastgood.Version)
		go func() { panic(room.Watch(ctx, func(now lastgood.Version) { versions <- now })) }()
	}
	return (<-versions).LVC, nil
}

func serve() error {
	for lines.Scan() && lines.Text() != "end" {
		if lines.Text() == "fail" {
			return errors.New("failed")
		}
		switch told, err := run(lines.Text()); err {
		case nil:
			fmt.Println(told)
		case lastgood.ErrRolledBack:
			fmt.Println("rolled back")
		case lastgood.ErrConflict:
			fmt.Println("conflict")
		default:
			fmt.Println(err)
		}
	}
	return nil
}

func main() {
	var err error
	if room, err = (&lastgood.Client{Nodes: os.Args[2:], Program: "game", Token: os.Getenv("TOKEN")}).Room(ctx, os.Args[1]); err != nil {
		panic(err)
	}
	_ = serve()
}
