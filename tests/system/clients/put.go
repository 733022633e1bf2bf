// Usage: put URL PREFIX KEY...
package main

import (
	"context"
	"errors"
	"fmt"
	"os"

	"driver/lastgood"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	ctx, client, prefix := context.Background(), &lastgood.Client{Nodes: os.Args[1:2]}, os.Args[2]
	must(0, client.Put(ctx, prefix+"a", map[string]int{"gold": 1}))
	for _, name := range []string{"b", "b"} {
		fmt.Println(must(client.PutIfAbsent(ctx, prefix+name, map[string]int{"gold": 2})))
	}
	must(client.Room(ctx, prefix+"c"))
	fmt.Println(client.Put(ctx, prefix+"c", 3).(*lastgood.Refused).Code)
	counts, err := client.List(ctx, prefix, "gold > 0", "", func(row lastgood.Listed) error {
		fmt.Println(row.Space)
		return nil
	})
	if incomplete, ok := errors.AsType[*lastgood.Incomplete](err); ok {
		for name := range incomplete.Unreadable {
			fmt.Println("incomplete", name)
		}
	} else {
		must(0, err)
	}
	fmt.Println(counts.Seen, counts.Unknown)
	for name := range counts.Undecidable {
		fmt.Println("undecidable", name)
	}
	for _, key := range os.Args[3:] {
		decoded, ok := lastgood.SpaceKey(lastgood.SpaceName(key))
		fmt.Println(lastgood.SpaceName(key), ok && decoded == key)
	}
}
