// The application of etcd's Go client in the parity suite. ../../journal.rs describes its output.
//
//	go-client NAME ENDPOINT[,ENDPOINT...] [login|patient]
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const leaseSeconds = 30

type request func(context.Context) error

type application struct {
	name   string
	client *clientv3.Client
	calls  atomic.Int64
}

func say(format string, args ...any) {
	text := strings.ReplaceAll(fmt.Sprintf(format, args...), "\n", " ")
	fmt.Println(time.Now().UnixMilli(), text)
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func errOf[T any](_ T, err error) error { return err }

func (a *application) call(deadline time.Duration, send request) {
	number := a.calls.Add(1)
	ctx, cancel := context.WithTimeout(context.Background(), deadline)
	defer cancel()
	say("call %d", number)
	if err := send(ctx); err != nil {
		say("failed %d %v", number, err)
		return
	}
	say("ok %d", number)
}

func (a *application) put(ctx context.Context) error {
	return errOf(a.client.Put(ctx, a.name+"/key", "value"))
}

func (a *application) get(ctx context.Context) error {
	return errOf(a.client.Get(ctx, a.name+"/key"))
}

// openWatch uses a stream of its own, because the client logs in again for each new stream.
func (a *application) openWatch(ctx context.Context) error {
	watcher := clientv3.NewWatcher(a.client)
	defer watcher.Close()
	response, isOpen := <-watcher.Watch(ctx, a.name+"/key", clientv3.WithCreatedNotify())
	if !isOpen {
		return errors.Join(errors.New("the new watch has ended"), ctx.Err())
	}
	if err := response.Err(); err != nil {
		return fmt.Errorf("new watch: %w", err)
	}
	return nil
}

// repeatable returns calls that the client repeats by itself while a member is unavailable.
func (a *application) repeatable() []request {
	lease, err := a.client.Grant(context.Background(), 600)
	check(err)
	return []request{
		a.get,
		func(ctx context.Context) error { return errOf(a.client.TimeToLive(ctx, lease.ID)) },
		func(ctx context.Context) error { return errOf(a.client.MemberList(ctx)) },
		func(ctx context.Context) error { return errOf(a.client.Grant(ctx, 600)) },
	}
}

func (a *application) holdLock() {
	session, err := concurrency.NewSession(a.client, concurrency.WithTTL(leaseSeconds))
	check(err)
	mutex := concurrency.NewMutex(session, a.name+"/lock")
	check(mutex.Lock(context.Background()))
	say("holds lock %s", mutex.Key())
	go func() {
		<-session.Done()
		say("lost lock the session has ended")
	}()
}

func (a *application) holdWatch() {
	responses := a.client.Watch(context.Background(), "marker")
	say("holds watch")
	go func() {
		var err error
		for response := range responses {
			err = response.Err()
			for _, event := range response.Events {
				say("event %s", event.Kv.Value)
				if string(event.Kv.Value) == a.name {
					go a.burst()
				}
			}
		}
		say("lost watch it has ended: %v", err)
	}()
}

func (a *application) burst() {
	value := strings.Repeat("x", 1_000_000)
	var puts sync.WaitGroup
	for range 150 {
		puts.Go(func() {
			a.call(time.Minute, func(ctx context.Context) error {
				return errOf(a.client.Put(ctx, a.name+"/large", value))
			})
		})
	}
	puts.Wait()
	say("burst")
}

func main() {
	mode := strings.Join(os.Args[3:], " ")
	client, err := clientv3.New(clientv3.Config{
		Endpoints: strings.Split(os.Args[2], ","),
		Username:  os.Getenv("APP_USER"),
		Password:  os.Getenv("APP_PASSWORD"),
	})
	check(err)
	a := &application{name: os.Args[1], client: client}
	deadline := 10 * time.Second
	// The client takes its endpoints in turn. With five kinds of calls, each reaches every member.
	requests := []request{a.put, a.get, a.put, a.get, a.get}
	pause := 100 * time.Millisecond
	switch mode {
	case "patient":
		deadline = time.Minute
		requests = a.repeatable()
		pause = 500 * time.Millisecond
	case "login":
		requests[4] = a.openWatch
		a.holdLock()
	default:
		a.holdLock()
	}
	a.holdWatch()
	ticks := time.Tick(pause)
	for turn := 0; ; turn++ {
		<-ticks
		go a.call(deadline, requests[turn%len(requests)])
	}
}
