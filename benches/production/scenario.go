package main

// The table of scenarios, and their settings.

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
)

type scenario struct {
	name, defaults string
	load           func(*run)
	size           string // the setting that the matrix of neighbours halves
}

func (s scenario) has(setting string) bool {
	return strings.Contains(","+commonDefaults+","+s.defaults, ","+setting+"=")
}

func isComma(c rune) bool { return c == ',' }

// README.md explains the settings.
const commonDefaults = "members=1,seconds=12,conns=1,mbit=0,window=0,split=0,budget=0"

const outageDefaults = "members=3,rate=100,deadline=10"
const soakDefaults = "members=3,seconds=3600,nodes=300,pods=3000,rate=100,compaction=300,deadline=120,ttl=300,every=240,behind=7000,scrub=120,retention=600,sample=10"

const clusterDefaults = "members=3,nodes=1200,pods=5000,compaction=300,deadline=30,random=0,mix=0"

var mayBeZero = []string{"backup", "value", "mbit", "window", "split", "budget", "cached", "observer", "scrub", "compact", "relay", "kills", "restarts", "pause", "leads", "random", "mix", "objects"}

var scenarios = []scenario{
	{"put", "members=3,keys=100000,n=200,conns=10,seconds=8", plainPut, ""},
	{"get", "members=3,keys=100000,n=200,conns=10,seconds=8", plainGet, ""},
	{"kube", "members=3,seconds=20,nodes=5000,pods=10000,percent=100,cached=0,observer=0", kubeFixed, ""},
	{"kube-max", "members=3,seconds=20,nodes=5000,pods=10000,n=200,cached=0,observer=0", kubeMax, ""},
	{"cluster", clusterDefaults + ",seconds=30,rate=500", clusterFixed, ""},
	{"cluster-max", clusterDefaults + ",seconds=20,n=200", clusterMax, ""},
	{"cluster-rates", clusterDefaults + "," + ratesDefaults, clusterFixed, ""},
	{"kube-rates", "members=3,nodes=5000,pods=10000,cached=0,observer=0," + ratesDefaults, kubeFixed, ""},
	{"rest", "members=3,seconds=60,keys=100,rate=10,bytes=500", rest, ""},
	{"neighbour-none", "", noNeighbour, ""},
	{"neighbour-list", "n=20,keys=10000,bytes=20000,deadline=25", listUnpaged, "keys"},
	{"neighbour-stream", "n=20,keys=10000,bytes=20000,deadline=25", listStreamed, "keys"},
	{"neighbour-pages", "n=50,keys=10000,bytes=20000,deadline=25", listPaged, "keys"},
	{"neighbour-count", "n=20,keys=500000,rounds=1,deadline=25", countKeys, "keys"},
	{"neighbour-sort", "n=20,keys=500000,deadline=25", newestKey, "keys"},
	{"neighbour-flood", "n=50,bytes=1000000,puts=3000,deadline=25", largePuts, "bytes"},
	{"neighbour-watchers", "n=1000,conns=10,keys=2000,bytes=1000,deadline=25", oldWatchers, "keys"},
	{"neighbour-delete", "n=1,keys=500000,bytes=256,deadline=25", deletePrefix, "keys"},
	{"neighbour-expiry", "leases=50000,ttl=20", expiry, "leases"},
	{"neighbour-login", "n=20,deadline=25", logins, "n"},
	{"limited-flood", "limit=200,rate=2000,bytes=1000,seconds=20,deadline=25", limitedFlood, ""},
	{"busy-host", "keys=10000,bytes=20000,loops=4", busyHost, ""},
	{"history", "keys=100000,rounds=20,n=8", history, ""},
	{"history-lists", "n=8", listCosts, ""},
	{"large", "mb=2000,seconds=20,nodes=5000,percent=100,scrub=1800,objects=0", large, ""},
	{"api-start", "mb=1000,random=0", apiStart, ""},
	{"large-history", "mb=2000,seconds=20,nodes=5000,percent=100,objects=1", largeHistory, ""},
	{"transfer", "mb=500,nodes=5000,percent=100,value=0,backup=1", transfer, ""},
	{"churn", "rate=5000,keys=200000,bytes=400,retention=15,compact=1,warmup=4,seconds=45,n=200,conns=2", churn, ""},
	{"outage-kill", outageDefaults + ",seconds=5,relay=0", killLeader, ""},
	{"outage-freeze", outageDefaults + ",seconds=6", freezeLeader, ""},
	{"outage-cut-leader", outageDefaults + ",seconds=6,relay=1", cutLeader, ""},
	{"outage-cut-follower", outageDefaults + ",seconds=8,relay=1", cutFollower, ""},
	{"outage-slow-disk", outageDefaults + ",seconds=10,delay=150", slowLeaderDisk, ""},
	{"outage-restart", outageDefaults + ",pause=2000", restartAll, ""},
	{"disk-slow-follower", outageDefaults + ",seconds=10,sync=100", slowFollowerSyncs, ""},
	{"disk-slow-leader", outageDefaults + ",seconds=10,sync=100", slowLeaderSyncs, ""},
	{"disk-hang", outageDefaults + ",seconds=5,disk=2000", hangFollowerDisk, ""},
	{"disk-pauses", outageDefaults + ",seconds=15,disk=2000,stall=200,every=5", pauseAllDisks, ""},
	{"full-disk", "members=3,seconds=60,disk=260,small=3,leads=0,bytes=1000000,deadline=10", fillDisks, ""},
	{"at-most-once", "members=3,kills=100,restarts=30,rate=200,pause=300,deadline=10", atMostOnce, ""},
	{"soak", soakDefaults, soak, ""},
	{"soak-shrinking", soakDefaults + ",disk=1000", soak, ""},
}

// A workload is a scenario with its settings.
type workload struct {
	title    string
	settings map[string]int
	load     func(*run)
	inMatrix bool
}

// parseWorkload reads SCENARIO[,setting=number]...
func parseWorkload(text string) (workload, error) {
	name, given, _ := strings.Cut(text, ",")
	at := slices.IndexFunc(scenarios, func(s scenario) bool { return s.name == name })
	if at < 0 {
		return workload{}, fmt.Errorf("there is no scenario %q: -help lists them", name)
	}
	settings := map[string]int{}
	for pair := range strings.FieldsFuncSeq(commonDefaults+","+scenarios[at].defaults+","+given, isComma) {
		key, value, _ := strings.Cut(pair, "=")
		if !scenarios[at].has(key) {
			return workload{}, fmt.Errorf("%s has no setting %q: -help lists them", name, key)
		}
		least := 1
		if slices.Contains(mayBeZero, key) {
			least = 0
		}
		number, err := strconv.Atoi(value)
		if err != nil || number < least {
			return workload{}, fmt.Errorf("%s: %q needs a whole number from %d", name, pair, least)
		}
		if key == "bytes" && number >= len(randomBytes) {
			return workload{}, fmt.Errorf("%s: %q needs a number below %d", name, pair, len(randomBytes))
		}
		if key == "window" && number != 0 && (number < 64 || number > 1<<20) {
			return workload{}, fmt.Errorf("%s: %q needs 0, or a number of KiB from 64 to %d", name, pair, 1<<20)
		}
		settings[key] = number
	}
	if settings["mb"] > 0 && settings["members"] > 1 && name != "api-start" {
		return workload{}, fmt.Errorf("%s needs members=1", name)
	}
	if (strings.HasPrefix(name, "outage-") || strings.Contains(name, "disk") || name == "at-most-once" || strings.HasPrefix(name, "soak")) && settings["members"] < 3 {
		return workload{}, fmt.Errorf("%s needs at least members=3", name)
	}
	if strings.HasPrefix(name, "soak") && settings["ttl"] > 1200 { // The events' leases last an hour, and must not expire by themselves.
		return workload{}, fmt.Errorf("%s needs at most ttl=1200", name)
	}
	if settings["small"] > settings["members"] {
		return workload{}, fmt.Errorf("%s needs at most small=%d", name, settings["members"])
	}
	if strings.HasPrefix(name, "outage-cut") && settings["relay"] == 0 {
		return workload{}, fmt.Errorf("%s needs relay=1", name)
	}
	return workload{title: text, settings: settings, load: scenarios[at].load}, nil
}
