// Benchmarks the Mutex of etcd's Go client with goroutines that repeatedly lock and unlock.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"strconv"
	"sync"
	"syscall"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
	"golang.org/x/sys/unix"
)

type config struct {
	Urls    []string `json:"urls"`
	Tasks   int      `json:"tasks"`
	Clients int      `json:"clients"`
	Keys    string   `json:"keys"`
	HoldMs  int64    `json:"hold_ms"`
}

type record struct {
	Timings   [][][4]int64     `json:"turns"`
	Start     int64            `json:"start"`
	End       int64            `json:"end"`
	Cpu       map[string]int64 `json:"cpu"`
	Batch     int              `json:"batch"`
	Contended bool             `json:"contended"`
}

func main() {
	var cfg config
	check(json.Unmarshal([]byte(os.Args[1]), &cfg))
	sessions := make([]*concurrency.Session, cfg.Clients)
	for i := range sessions {
		client, err := clientv3.New(clientv3.Config{Endpoints: cfg.Urls[:1], DialTimeout: 10 * time.Second})
		check(err)
		// The mutex identifies its holder by the session.
		sessions[i], err = concurrency.NewSession(client, concurrency.WithTTL(30))
		check(err)
	}
	fmt.Println("ready")
	lines := bufio.NewScanner(os.Stdin)
	for lines.Scan() {
		ms, err := strconv.ParseInt(lines.Text(), 10, 64)
		check(err)
		encoded, err := json.Marshal(drive(cfg, sessions, ms*1_000_000))
		check(err)
		fmt.Println(string(encoded))
	}
}

func drive(cfg config, sessions []*concurrency.Session, length int64) record {
	start := now() + length/8
	end := start + length
	timings := make([][][4]int64, cfg.Tasks)
	var running sync.WaitGroup
	for i := range timings {
		key := i
		if cfg.Keys == "contended" {
			key = 0
		}
		mutex := concurrency.NewMutex(sessions[i%len(sessions)], fmt.Sprintf("go/key-%d", key))
		timings[i] = [][4]int64{}
		running.Add(1)
		go func(i int) {
			defer running.Done()
			for acquireStarted := now(); acquireStarted < end; acquireStarted = now() {
				if cfg.Keys == "new" {
					mutex = concurrency.NewMutex(sessions[i%len(sessions)], fmt.Sprintf("go/orders/%d-%d", acquireStarted, i))
				}
				check(mutex.Lock(context.Background()))
				acquired := now()
				if cfg.HoldMs > 0 && acquired < end {
					time.Sleep(time.Duration(cfg.HoldMs) * time.Millisecond)
				}
				releaseStarted := now()
				check(mutex.Unlock(context.Background()))
				timings[i] = append(timings[i], [4]int64{acquireStarted, acquired, releaseStarted, now()})
			}
		}(i)
	}
	time.Sleep(time.Duration(start - now()))
	before := cpu()
	time.Sleep(time.Duration(end - now()))
	used := cpu() - before
	running.Wait()
	parts := map[string]int64{"secs": used / 1e9, "nanos": used % 1e9}
	return record{timings, start, end, parts, 1, cfg.Keys == "contended"}
}

// now reads the system-wide monotonic clock, in nanoseconds.
func now() int64 {
	var time unix.Timespec
	check(unix.ClockGettime(unix.CLOCK_MONOTONIC, &time))
	return time.Nano()
}

func cpu() int64 {
	var used syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &used))
	return used.Utime.Nano() + used.Stime.Nano()
}

func check(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}
