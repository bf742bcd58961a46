package main

// Relays in front of the peer ports, which can cut a member off from the others.

import (
	"context"
	"fmt"
	"net"
	"os"
	"strings"
)

// startRelays needs members that have been started, and that are not started again.
func (r *run) startRelays() {
	for _, to := range r.members {
		listener := must(net.Listen("tcp", address(to.peerURL)))
		context.AfterFunc(r.ctx, func() { listener.Close() })
		go func() {
			for {
				in, err := listener.Accept()
				if err != nil {
					return
				}
				go func() {
					defer in.Close()
					if from := r.dialerOf(in); from != nil {
						relay(r.ctx, in, address(to.listenPeerURL), func() bool {
							cut := r.cutOff.Load()
							return cut == from || cut == to
						})
					}
				}()
			}
		}()
	}
}

// dialerOf returns the member that has the other end of a connection, or nil if it has closed it.
// It asks the kernel, because TLS hides the sender's name.
func (r *run) dialerOf(in net.Conn) *member {
	hasPort := func(field string, of net.Addr) bool {
		return strings.HasSuffix(field, fmt.Sprintf(":%04X", of.(*net.TCPAddr).Port))
	}
	for range 3 { // a read of the table can miss a row while others change
		table, _ := os.ReadFile("/proc/net/tcp")
		for row := range strings.Lines(string(table)) {
			fields := strings.Fields(row)
			if len(fields) < 10 || !hasPort(fields[1], in.RemoteAddr()) || !hasPort(fields[2], in.LocalAddr()) {
				continue
			}
			for _, m := range r.members {
				for _, path := range m.openFiles() {
					if target, _ := os.Readlink(path); target == "socket:["+fields[9]+"]" {
						return m
					}
				}
			}
		}
	}
	return nil
}

// relay passes bytes both ways until one side closes. Once the link is cut, nothing passes until
// ctx ends, not even a close.
func relay(ctx context.Context, in net.Conn, to string, isCut func() bool) {
	defer in.Close()
	passes := func() bool {
		if isCut() {
			<-ctx.Done()
		}
		return ctx.Err() == nil
	}
	if !passes() {
		return
	}
	out, err := net.Dial("tcp", to)
	if err != nil {
		return
	}
	pass := func(from, to net.Conn) {
		defer to.Close()
		for buffer := make([]byte, 32<<10); ; {
			n, err := from.Read(buffer)
			if !passes() || err != nil || errOf(to.Write(buffer[:n])) != nil {
				return
			}
		}
	}
	go pass(in, out)
	pass(out, in)
}
