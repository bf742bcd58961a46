package main

// The members' Prometheus metrics.

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
)

// metrics holds each metric's sum over its labels.
type metrics map[string]float64

func parseMetrics(text string) metrics {
	sums := metrics{}
	for row := range strings.SplitSeq(text, "\n") {
		end := strings.IndexAny(row, "{ ")
		value, err := strconv.ParseFloat(row[strings.LastIndexByte(row, ' ')+1:], 64)
		if err == nil && end > 0 && row[0] != '#' {
			sums[row[:end]] += value
		}
	}
	return sums
}

// need fails the run if the metric is absent, which would otherwise pass for 0.
func (m metrics) need(name string) float64 {
	value, found := m[name]
	if !found {
		panic(fmt.Errorf("the server has no metric %s", name))
	}
	return value
}

// add adds those of the named counters that other has.
func (m metrics) add(other metrics, names ...string) {
	for _, name := range names {
		if value, found := other[name]; found {
			m[name] += value
		}
	}
}

func (r *run) scrape(m *member) (found metrics) {
	client := http.Client{Transport: &http.Transport{TLSClientConfig: r.config(0).TLS, DisableKeepAlives: true, DisableCompression: true}}
	r.retry("read the metrics of "+m.name, func(ctx context.Context) error {
		reply, err := client.Do(must(http.NewRequestWithContext(ctx, http.MethodGet, m.httpURL+"/metrics", nil)))
		if err != nil {
			return err
		}
		defer reply.Body.Close()
		if reply.StatusCode != http.StatusOK {
			return fmt.Errorf("HTTP status %s", reply.Status)
		}
		text, err := io.ReadAll(reply.Body)
		found = parseMetrics(string(text))
		return err
	})
	return found
}

// countLeaderChanges returns a function that reports the most changes that a member has seen since.
func (r *run) countLeaderChanges(members []*member) (report func()) {
	const name = "etcd_server_leader_changes_seen_total"
	var before []float64
	for _, m := range members {
		before = append(before, r.scrape(m).need(name))
	}
	return func() {
		most := 0.0
		for i, m := range members {
			most = max(most, r.scrape(m).need(name)-before[i])
		}
		r.report("leader changes", most)
	}
}
