// Checks the errors of calls whose context expires behind a gateway without a route. It prints only failures.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"time"

	"driver/lastgood"
)

type gateway struct{ hasNoRoute bool }

func (g *gateway) RoundTrip(*http.Request) (*http.Response, error) {
	if g.hasNoRoute {
		return &http.Response{StatusCode: 403, Body: http.NoBody}, nil
	}
	body := io.NopCloser(strings.NewReader(`{"size":1}`))
	return &http.Response{StatusCode: 200, Header: http.Header{"Server": {"lastgood"}}, Body: body}, nil
}

func main() {
	proxy := &gateway{}
	client := &lastgood.Client{Nodes: []string{"http://127.0.0.1"}, HTTP: &http.Client{Transport: proxy}}
	room, err := client.Existing(context.Background(), "a")
	if err != nil {
		panic(err)
	}
	proxy.hasNoRoute = true
	var calls sync.WaitGroup
	for name, call := range map[string]func(context.Context) error{
		"Put":   func(ctx context.Context) error { return client.Put(ctx, "a", 1) },
		"Watch": func(ctx context.Context) error { return room.Watch(ctx, nil) },
		"Guard": func(ctx context.Context) error { return room.Guard(ctx, "update", time.Second, nil) },
	} {
		calls.Go(func() {
			ctx, cancel := context.WithTimeout(context.Background(), time.Second)
			defer cancel()
			if err := call(ctx); !errors.Is(err, context.DeadlineExceeded) || !strings.Contains(err.Error(), "status 403") {
				fmt.Println(name, "behind a proxy returned", err)
			}
		})
	}
	calls.Wait()
}
