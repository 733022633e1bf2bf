// Executes the commands of tests/system/sdk/save_rules_model.py, and prints the outcome of each.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"

	"driver/lastgood"
)

type state struct {
	Gold int `json:"gold"`
}

type other state

var (
	ctx       = context.Background()
	client    = &lastgood.Client{Nodes: os.Args[2:]}
	handles   = map[string]*lastgood.Room{}
	variables = map[string]any{}
)

// refill reuses the variable if it has the right type.
func refill(name string) *state {
	if _, isState := variables[name].(*state); !isState {
		variables[name] = &state{}
	}
	reused := variables[name].(*state)
	reused.Gold = 0
	return reused
}

func run(verb, name, argument, option string) (err error) {
	room := handles[argument]
	switch verb {
	case "open":
		handles[name], err = client.Room(ctx, argument)
	case "create":
		variables[name] = map[string]any{"state": &state{}, "other": &other{}}[option]
		fallthrough
	case "edit":
		err = json.Unmarshal([]byte(`{"gold":`+argument+`}`), variables[name])
	case "get":
		_, err = client.Get(ctx, argument, refill(name))
	case "load":
		_, err = room.Load(ctx, refill(name))
	case "change":
		changed := refill(name)
		err = room.Change(ctx, changed, func() error { changed.Gold++; return nil })
	case "save":
		err = room.SaveFrom(ctx, variables[name], variables[option])
	case "batch":
		var failures map[string]error
		failures, err = client.SaveBatchFrom(ctx, []*lastgood.Room{room}, []any{variables[name]}, []any{variables[option]})
		for _, err = range failures {
		}
	}
	return err
}

func main() {
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Split(lines.Text()+":", ":")
		switch err := run(words[0], words[1], words[2], words[3]); {
		case err == nil:
			fmt.Println("ok")
		case err == lastgood.ErrConflict:
			fmt.Println("conflict")
		case err == lastgood.ErrRolledBack:
			fmt.Println("rolled back")
		case errors.Is(err, lastgood.ErrMissingBase):
			fmt.Println("missing base")
		default:
			fmt.Println(err)
		}
	}
}
