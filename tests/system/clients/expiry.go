// Runs the calls that stdin describes, one per line, and prints the result or the error of each.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"os"
	"time"

	"driver/lastgood"
)

type request struct {
	Call, Name, AbortURL string
	State                any
	TTL                  *string
	Inner                *request
}

var (
	ctx    = context.Background()
	client = &lastgood.Client{Nodes: os.Args[1:]}
)

func run(r request) (result any, err error) {
	switch r.Call {
	case "put":
		if r.TTL == nil {
			return true, client.Put(ctx, r.Name, r.State)
		}
		return true, client.PutWithTTL(ctx, r.Name, r.State, *r.TTL)
	case "add":
		return client.PutIfAbsentWithTTL(ctx, r.Name, r.State, *r.TTL)
	case "get":
		_, err = client.GetWithTTL(ctx, r.Name, &result, *r.TTL)
	case "expire":
		return client.Expire(ctx, r.Name, *r.TTL)
	case "duration":
		return true, client.PutWithTTL(ctx, r.Name, struct{}{}, time.Hour.String())
	case "change":
		room, err := client.RoomWithTTL(ctx, r.Name, *r.TTL)
		if err != nil {
			return nil, err
		}
		var state struct {
			Count int `json:"count"`
		}
		return &state, room.Change(ctx, &state, func() error { state.Count++; return nil })
	case "listed":
		var hasDeadline []bool
		err = client.States(ctx, r.Name, "", func(row lastgood.Listed) error {
			hasDeadline = append(hasDeadline, !row.Expires.IsZero())
			return nil
		})
		return hasDeadline, err
	case "guard":
		room, err := client.Room(ctx, r.Name)
		if err != nil {
			return nil, err
		}
		err = room.Guard(ctx, "v2", time.Minute, func() (err error) {
			if r.AbortURL != "" {
				http.Post(r.AbortURL, "", nil)
			}
			result, err = run(*r.Inner)
			return err
		})
		return result, err
	}
	return result, err
}

func main() {
	input, output := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	for {
		var r request
		if input.Decode(&r) != nil {
			return
		}
		result, err := run(r)
		if refused, ok := errors.AsType[*lastgood.Refused](err); ok {
			output.Encode(map[string]any{"error": refused.Code})
		} else if errors.Is(err, lastgood.ErrRolledBack) {
			output.Encode(map[string]any{"error": "stale_epoch"})
		} else if err != nil {
			output.Encode(map[string]any{"error": err.Error()})
		} else {
			output.Encode(map[string]any{"result": result})
		}
	}
}
