// Lock takes a lock, runs a command, and stores its output in /report if it still holds the lock.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/exec"
	"syscall"
	"time"

	"example/store"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

func report(ctx context.Context, session *concurrency.Session) error {
	mutex := concurrency.NewMutex(session, "/locks/report")
	if err := mutex.Lock(clientv3.WithRequireLeader(ctx)); err != nil {
		return err
	}
	token := mutex.Header().Revision // Each later holder gets a greater one.
	fmt.Println("locked with token", token)

	job := exec.CommandContext(ctx, os.Args[1], os.Args[2:]...)
	job.Env = append(os.Environ(), fmt.Sprint("FENCING_TOKEN=", token))
	// A lost lock has to end all that the command has started, so it gets a process group.
	job.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	job.Cancel = func() error { return syscall.Kill(-job.Process.Pid, syscall.SIGKILL) }
	job.WaitDelay = time.Second // A process that has left the group may keep the output open.
	output, err := job.Output()
	if err != nil {
		return err
	}

	call, cancel := context.WithTimeout(ctx, store.Timeout)
	defer cancel()
	write, err := session.Client().Txn(call).
		If(mutex.IsOwner()).
		Then(clientv3.OpPut("/report", string(output))).
		Commit()
	if err != nil {
		return err
	}
	if !write.Succeeded {
		return errors.New("the lock is lost")
	}
	return nil // The end of the session releases the lock.
}

func main() {
	if len(os.Args) < 2 {
		log.Fatal("usage: lock COMMAND [ARGUMENT...]")
	}
	store.Run(func(ctx context.Context, client *clientv3.Client) error {
		store.WithSession(ctx, client, report)
		return ctx.Err()
	})
}
