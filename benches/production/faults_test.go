package main

import (
	"context"
	"encoding/xml"
	"errors"
	"io"
	"maps"
	"math"
	"net"
	"os"
	"os/exec"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"golang.org/x/sys/unix"
)

func TestOnlyCallsOnTheStruckMemberAreOpen(t *testing.T) {
	at := time.UnixMilli
	for name, c := range map[string]struct {
		attempts []attempt
		ended    int64
		want     bool
	}{
		"in flight":       {[]attempt{{"a", at(5)}}, 30, true},
		"retried after":   {[]attempt{{"a", at(5)}, {"b", at(15)}}, 30, true},
		"retried before":  {[]attempt{{"a", at(5)}, {"b", at(6)}}, 30, false},
		"answered before": {[]attempt{{"a", at(5)}}, 9, false},
		"sent after":      {[]attempt{{"a", at(21)}}, 30, false},
		"hung before":     {[]attempt{{"a", at(1)}}, 30, false},
		"never sent":      {nil, 30, false},
	} {
		if got := (record{attempts: c.attempts, ended: at(c.ended)}).wasOpenAt(strike{"a", at(10), at(20), at(2)}); got != c.want {
			t.Errorf("%s: got %v", name, got)
		}
	}
}

func TestTimeUntilNormal(t *testing.T) {
	for want, isSlow := range map[float64]func(ms int64) bool{
		0:           func(ms int64) bool { return ms == 100 },
		0.25:        func(ms int64) bool { return ms < 200 },
		2:           func(ms int64) bool { return ms < 2000 || ms >= 4000 && ms < 4250 },
		math.Inf(1): func(ms int64) bool { return ms%30 == 0 },
	} {
		var calls []record
		for ms := int64(-1000); ms < 5000; ms += 10 {
			c := record{due: time.UnixMilli(ms), ended: time.UnixMilli(ms + 2)}
			if ms >= 0 && isSlow(ms) {
				c.ended = time.UnixMilli(ms + 100)
			}
			calls = append(calls, c)
		}
		if got := secondsUntilNormal(calls, time.UnixMilli(0), 5*time.Second); got != want {
			t.Errorf("got %v, want %v", got, want)
		}
	}
}

func TestLostAndRepeatedWritesAreFound(t *testing.T) {
	lost, repeated := compareKeys([]string{"sound", "lost"}, []*mvccpb.KeyValue{
		{Key: []byte("sound"), Version: 1}, {Key: []byte("unanswered"), Version: 1}, {Key: []byte("twice"), Version: 2}})
	if !slices.Equal(lost, []string{"lost"}) || !slices.Equal(repeated, []string{"twice"}) {
		t.Errorf("got %v and %v", lost, repeated)
	}
}

func reservedAddress(t *testing.T) string {
	var r run
	t.Cleanup(func() { unix.Close(r.reserved[0]) })
	return address(r.reserveURL())
}

func TestARelayClosesConnectionsToADeadMember(t *testing.T) {
	client, in := net.Pipe()
	relay(t.Context(), in, reservedAddress(t), func() bool { return false })
	if _, err := client.Read(make([]byte, 1)); err != io.EOF {
		t.Errorf("got %v", err)
	}
}

func TestACutLinkPassesNeitherBytesNorAClose(t *testing.T) {
	listener := must(net.Listen("tcp", reservedAddress(t)))
	defer listener.Close()
	var isCut atomic.Bool
	client, in := net.Pipe()
	go relay(t.Context(), in, listener.Addr().String(), isCut.Load)
	server, buffer := must(listener.Accept()), make([]byte, 1)
	defer server.Close()
	must(client.Write(buffer))
	must(server.Read(buffer))
	isCut.Store(true)
	must(client.Write(buffer))
	check(server.(*net.TCPConn).CloseWrite())
	for _, side := range []net.Conn{client, server} {
		check(side.SetDeadline(time.Now().Add(50 * time.Millisecond)))
		if _, err := side.Read(buffer); !errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("got %v", err)
		}
	}
	self := &member{process: &process{cmd: &exec.Cmd{Process: &os.Process{Pid: os.Getpid()}}}}
	if r := (&run{members: []*member{self}}); r.dialerOf(server) != self {
		t.Error("the dialer is not found")
	}
}

func TestAGetWaitsForTheWatch(t *testing.T) {
	var cache watchCache
	cache.advance(4)
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	if cache.await(ended, 4) != nil || cache.await(ended, 5) == nil {
		t.Error("only revision 4 has been reached")
	}
	go cache.advance(6)
	check(cache.await(t.Context(), 5))
}

func TestMetricsAreSummedOverLabels(t *testing.T) {
	got := parseMetrics("# HELP a up to 5\na{x=\"y z\"} 1\na{x=\"w\"} 2\nab 1e3\n")
	if !maps.Equal(got, metrics{"a": 3, "ab": 1000}) {
		t.Errorf("got %v", got)
	}
}

func TestAPlotMarksFailuresOnALogarithmicAxis(t *testing.T) {
	p := plot{title: "a<b", isLogarithmic: true, lines: []line{{"l", []point{{0, 1, true}, {1, 100, true}, {2, 5, false}}}}}
	var svg struct {
		Dots []struct {
			X float64 `xml:"cx,attr"`
			Y float64 `xml:"cy,attr"`
		} `xml:"circle"`
	}
	check(xml.Unmarshal([]byte(drawPlots("", [][]plot{{p, {}}})), &svg))
	if d := svg.Dots; len(d) != 2 || d[1].X-d[0].X != plotWidth/2 || d[0].Y-d[1].Y != plotHeight/2 {
		t.Errorf("got %v", d)
	}
}
