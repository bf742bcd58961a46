package main

// Relays in front of the peer ports, which can cut a member off from the others.

import (
	"context"
	"encoding/binary"
	"fmt"
	"math"
	"net"
	"os"

	"golang.org/x/sys/unix"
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
	socket := fmt.Sprintf("socket:[%d]", socketInode(in.RemoteAddr().(*net.TCPAddr), in.LocalAddr().(*net.TCPAddr)))
	for _, m := range r.members {
		for _, path := range m.openFiles() {
			if target, _ := os.Readlink(path); target == socket {
				return m
			}
		}
	}
	return nil
}

// socketInode returns the inode of the TCP socket with these IPv4 addresses, or 0 if there is none.
// It uses sock_diag(7). Reading /proc/net/tcp takes the CPU for 10 ms or more, which would count
// against the server that dials more often.
func socketInode(local, remote *net.TCPAddr) uint32 {
	const anyState, anyCookie, inodeOffset = math.MaxUint32, math.MaxUint64, unix.SizeofNlMsghdr + 68
	var request struct { // a header and an inet_diag_req_v2
		Header                 unix.NlMsghdr
		Family, Protocol, _, _ uint8
		States                 uint32
		Ports                  [2][2]byte
		Addresses              [2][16]byte
		Interface              uint32
		Cookie                 uint64
	}
	request.Header = unix.NlMsghdr{Len: uint32(binary.Size(request)), Type: unix.SOCK_DIAG_BY_FAMILY, Flags: unix.NLM_F_REQUEST}
	request.Family, request.Protocol, request.States, request.Cookie = unix.AF_INET, unix.IPPROTO_TCP, anyState, anyCookie
	for i, end := range []*net.TCPAddr{local, remote} {
		binary.BigEndian.PutUint16(request.Ports[i][:], uint16(end.Port))
		copy(request.Addresses[i][:], end.IP.To4())
	}
	kernel := must(unix.Socket(unix.AF_NETLINK, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, unix.NETLINK_SOCK_DIAG))
	defer unix.Close(kernel)
	must(unix.Write(kernel, must(binary.Append(nil, binary.NativeEndian, request))))
	reply := make([]byte, 4096)
	must(unix.Read(kernel, reply))
	if binary.NativeEndian.Uint16(reply[4:]) != unix.SOCK_DIAG_BY_FAMILY {
		return 0
	}
	return binary.NativeEndian.Uint32(reply[inodeOffset:])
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
