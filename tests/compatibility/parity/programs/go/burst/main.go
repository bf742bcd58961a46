// Many clients of etcd's Go library, each with a password, a watch and a session.
// tests/features/auth/burst.rs runs it on a cluster without users.
//
// It obeys one command for each line of its input, and then prints "done" and its counts:
//
//	start      adds the users, turns authentication on, and starts the clients
//	passwords  sets each password anew, to the same text, which ends all tokens
//	check      puts the watched key, and counts the watches that see it and the sessions that live
//
// No command waits for the clients longer than -patience.
package main

import (
	"bufio"
	"context"
	"flag"
	"fmt"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
)

const key = "config"

var (
	endpoints = flag.String("endpoints", "", "the members' client URLs, separated by commas")
	clients   = flag.Int("clients", 2000, "the number of clients")
	users     = flag.Int("users", 200, "the number of users that they share")
	together  = flag.Int("together", 50, "how many clients start at the same time")
	ttl       = flag.Int("ttl", 60, "the seconds that a session lasts without a keep-alive")
	patience  = flag.Duration("patience", 2*time.Minute, "the longest wait for the clients")
)

// An application never reopens its watch or its session.
type application struct {
	session  atomic.Pointer[concurrency.Session]
	revision atomic.Int64
	ended    atomic.Bool
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// insist repeats an idempotent call of the administrator, which may meet a restart.
func insist[T any](call func(context.Context) (T, error)) T {
	for deadline := time.Now().Add(*patience); ; time.Sleep(100 * time.Millisecond) {
		value, err := call(context.Background())
		if err == nil || time.Now().After(deadline) {
			return must(value, err)
		}
	}
}

func userName(number int) string { return fmt.Sprint("user", number%*users) }

func password(user string) string { return user + "-secret" }

func connect(user string) (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{
		Endpoints: strings.Split(*endpoints, ","),
		Username:  user,
		Password:  password(user),
		Logger:    zap.NewNop(),
		// This also limits the wait for the first keep-alive of a session.
		DialTimeout: *patience,
	})
}

func eachUser(do func(name string)) {
	var group sync.WaitGroup
	const workers = 4
	for worker := range workers {
		group.Go(func() {
			for number := worker; number < *users; number += workers {
				do(userName(number))
			}
		})
	}
	group.Wait()
}

// secure adds the users, turns authentication on, and returns root's client.
func secure() *clientv3.Client {
	ctx, anyone := context.Background(), must(connect(""))
	defer anyone.Close()
	must(anyone.RoleAdd(ctx, "app"))
	must(anyone.RoleGrantPermission(ctx, "app", key, "", clientv3.PermissionType(clientv3.PermRead)))
	eachUser(func(name string) {
		must(anyone.UserAdd(ctx, name, password(name)))
		must(anyone.UserGrantRole(ctx, name, "app"))
	})
	must(anyone.UserAdd(ctx, "root", password("root")))
	must(anyone.UserGrantRole(ctx, "root", "root"))
	must(anyone.AuthEnable(ctx))
	return must(connect("root"))
}

func (app *application) start(user string, from int64) error {
	client, err := connect(user)
	if err != nil {
		return err
	}
	session, err := concurrency.NewSession(client, concurrency.WithTTL(*ttl))
	if err != nil {
		return err
	}
	changes := client.Watch(context.Background(), key, clientv3.WithRev(from))
	go func() {
		var last error
		for response := range changes {
			last = response.Err()
			for _, event := range response.Events {
				app.revision.Store(event.Kv.ModRevision)
			}
		}
		fmt.Println("a watch has ended:", last)
		app.ended.Store(true)
	}()
	app.session.Store(session)
	return nil
}

// startAll starts clients until all run or the patience is used up.
func startAll(apps []application, from int64) {
	var group sync.WaitGroup
	var next atomic.Int64
	deadline := time.Now().Add(*patience)
	for range *together {
		group.Go(func() {
			for time.Now().Before(deadline) {
				number := int(next.Add(1)) - 1
				if number >= len(apps) {
					return
				}
				if err := apps[number].start(userName(number), from); err != nil {
					fmt.Println("a client has not started:", err)
				}
			}
		})
	}
	group.Wait()
}

func count(apps []application, holds func(*application) bool) (found int) {
	for number := range apps {
		if app := &apps[number]; app.session.Load() != nil && holds(app) {
			found++
		}
	}
	return found
}

func put(root *clientv3.Client) int64 {
	call := func(ctx context.Context) (*clientv3.PutResponse, error) { return root.Put(ctx, key, "") }
	return insist(call).Header.Revision
}

func check(root *clientv3.Client, apps []application) string {
	revision := put(root)
	hasSeen := func(app *application) bool { return app.revision.Load() >= revision }
	isLate := func(app *application) bool { return !hasSeen(app) && !app.ended.Load() }
	for deadline := time.Now().Add(*patience); count(apps, isLate) > 0 && time.Now().Before(deadline); {
		time.Sleep(100 * time.Millisecond)
	}
	leases := map[clientv3.LeaseID]bool{}
	for _, lease := range insist(root.Leases).Leases {
		leases[lease.ID] = true
	}
	sessions := count(apps, func(app *application) bool {
		session := app.session.Load()
		select {
		case <-session.Done():
			return false
		default:
			return leases[session.Lease()]
		}
	})
	return fmt.Sprintf("watches=%d late=%d sessions=%d", count(apps, hasSeen), count(apps, isLate), sessions)
}

func main() {
	flag.Parse()
	var root *clientv3.Client
	apps := make([]application, *clients)
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		counts := ""
		switch input.Text() {
		case "start":
			root = secure()
			startAll(apps, put(root))
			counts = fmt.Sprint("started=", count(apps, func(*application) bool { return true }))
		case "passwords":
			eachUser(func(name string) {
				insist(func(ctx context.Context) (*clientv3.AuthUserChangePasswordResponse, error) {
					return root.UserChangePassword(ctx, name, password(name))
				})
			})
		case "check":
			counts = check(root, apps)
		default:
			panic("unknown command: " + input.Text())
		}
		fmt.Println("done", counts)
	}
}
