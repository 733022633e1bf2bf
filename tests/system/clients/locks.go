// Runs the calls that stdin describes, one per line, and prints the result or the error of each.
// A lock's block lasts until "release". The calls that name it in Within use its context, without the cancellation.
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"os"
	"time"

	"driver/lastgood"
)

type request struct {
	Call, Name, Within, Kind string
	TimeoutMs                *time.Duration
	CancelMs, HolderS        time.Duration
}

type state struct {
	Count int `json:"count"`
}

type block struct {
	ctx    context.Context
	handle *lastgood.Room
	leave  chan struct{}
	ended  chan error
}

var (
	client = &lastgood.Client{Nodes: os.Args[1:]}
	blocks = map[string]*block{}
)

func lock(ctx context.Context, r request) error {
	options := lastgood.LockOptions{Holder: r.HolderS * time.Second}
	if r.TimeoutMs != nil {
		options.Timeout, options.NoWait = *r.TimeoutMs*time.Millisecond, *r.TimeoutMs == 0
	}
	if r.CancelMs != 0 {
		var cancel func()
		ctx, cancel = context.WithCancel(ctx)
		time.AfterFunc(r.CancelMs*time.Millisecond, cancel)
	}
	b := &block{leave: make(chan struct{}), ended: make(chan error, 1)}
	entered := make(chan error)
	go func() {
		b.ended <- client.Lock(ctx, r.Name, options, func(ctx context.Context, lock *lastgood.Lock) (err error) {
			b.handle, err = lock.Room(ctx)
			b.ctx, blocks[r.Name] = ctx, b
			entered <- err
			<-b.leave
			return nil
		})
	}()
	select {
	case err := <-entered:
		return err
	case err := <-b.ended:
		return err
	}
}

func write(ctx context.Context, r request) error {
	var loaded, other state
	room, err := client.Room(ctx, r.Name)
	if err == nil {
		_, err = room.Load(ctx, &loaded)
	}
	if err != nil {
		return err
	}
	count := func() error { loaded.Count++; return nil }
	switch loaded.Count++; r.Kind {
	case "change":
		return room.Change(ctx, &loaded, count)
	case "atomic":
		otherRoom, _ := client.Room(ctx, r.Name+"-other")
		return client.Change(ctx, []*lastgood.Room{otherRoom, room}, []any{&other, &loaded}, count)
	case "save":
		return room.Save(ctx, &loaded)
	case "batch":
		failures, err := client.SaveBatch(ctx, []*lastgood.Room{room}, []any{&loaded})
		return cmp.Or(err, failures[r.Name])
	case "put":
		return room.Put(ctx, state{})
	}
	return room.Delete(ctx)
}

func run(ctx context.Context, r request) (result any, err error) {
	switch b := blocks[r.Name]; r.Call {
	case "lock":
		return true, lock(ctx, r)
	case "release":
		close(b.leave)
		return true, <-b.ended
	case "isLost":
		return b.ctx.Err() != nil, nil
	case "waitForLoss":
		<-b.ctx.Done()
		return nil, context.Cause(b.ctx)
	case "failInBlock":
		defer func() { result = recover() }()
		err = client.Lock(ctx, r.Name, lastgood.LockOptions{}, func(context.Context, *lastgood.Lock) error { panic(true) })
	case "unlocked":
		names := []string{}
		_, err = client.Find(ctx, lastgood.Query{Prefix: r.Name, Unlocked: true}, func(row lastgood.Listed) error {
			names = append(names, row.Space)
			return nil
		})
		return names, err
	case "lockedHandle":
		var loaded state
		return true, b.handle.Change(ctx, &loaded, func() error { loaded.Count++; return nil })
	case "stayInGuard":
		changed := make(chan error)
		go func() {
			changed <- b.handle.Guard(ctx, "step", time.Minute, func() error {
				var loaded state
				changed <- b.handle.Change(ctx, &loaded, func() error { loaded.Count++; return nil })
				select {}
			})
		}()
		err = <-changed
	case "create":
		_, err = client.Room(ctx, r.Name)
	case "put":
		err = client.Put(ctx, r.Name, state{})
	case "expire":
		return client.Expire(ctx, r.Name, lastgood.Never)
	case "delete":
		return client.Delete(ctx, r.Name)
	case "write":
		err = write(ctx, r)
	}
	return true, err
}

func main() {
	input, output := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	for {
		var r request
		if input.Decode(&r) != nil {
			return
		}
		ctx := context.Background()
		if r.Within != "" {
			ctx = context.WithoutCancel(blocks[r.Within].ctx)
		}
		switch result, err := run(ctx, r); {
		case errors.Is(err, lastgood.ErrLockLost):
			output.Encode("lost")
		case errors.Is(err, lastgood.ErrLocked):
			output.Encode("locked")
		case errors.Is(err, context.Canceled):
			output.Encode("cancelled")
		case err != nil:
			output.Encode(err.Error())
		default:
			output.Encode(result)
		}
	}
}
