// Runs the listings that stdin describes, one per line, and prints the names or the error of each.
package main

import (
	"context"
	"encoding/json"
	"os"
	"strconv"
	"strings"
	"time"

	"driver/lastgood"
)

func revive(value any) any {
	switch value := value.(type) {
	case []any:
		for i := range value {
			value[i] = revive(value[i])
		}
	case map[string]any:
		if text, ok := value["time"].(string); ok {
			moment, _ := time.Parse(time.RFC3339, text)
			return moment
		}
		if text, ok := value["number"].(string); ok {
			number, _ := strconv.ParseFloat(text, 64)
			return number
		}
	}
	return value
}

func main() {
	client := &lastgood.Client{Nodes: os.Args[1:]}
	input, output := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	for {
		var request struct {
			lastgood.Query
			Template string
			Values   []any
		}
		if input.Decode(&request) != nil {
			return
		}
		request.Where = strings.ReplaceAll(request.Template, "{}", "?")
		request.Args = revive(request.Values).([]any)
		names := []string{}
		_, err := client.Find(context.Background(), request.Query, func(row lastgood.Listed) error {
			names = append(names, row.Space)
			return nil
		})
		if err != nil {
			output.Encode(map[string]any{"error": err.Error()})
		} else {
			output.Encode(map[string]any{"names": names})
		}
	}
}
