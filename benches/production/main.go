// The production benchmark compares servers that take etcd's flags, over mTLS with the official Go client.
// README.md is its manual.
package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"syscall"
	"time"
)

type server struct {
	name, binary string   // a mixed cluster has several binaries, with commas between them
	flags        []string // for each member, with placeholders
}

var (
	rounds   = flag.Int("rounds", 5, "runs of each scenario on each server")
	logDir   = flag.String("logs", "", "`directory` in which the members' logs are kept")
	svg      = flag.String("chart", "", "SVG `file` for a chart of the main results")
	timeline = flag.String("timeline", "", "SVG `file` for the latency over time in the scenarios outage-* and disk-*")
	curves   = flag.String("curves", "", "SVG `file` for the latency by rate in cluster-rates and kube-rates")
	extra    = memberFlags{}
)

// memberFlags holds the values of -flag, by the name of their server.
type memberFlags map[string][]string

func (memberFlags) String() string { return "" }

func (m memberFlags) Set(text string) error {
	name, given, _ := strings.Cut(text, "=")
	if !strings.HasPrefix(given, "-") {
		return errors.New("want NAME=--FLAG=VALUE")
	}
	m[name] = append(m[name], given)
	return nil
}

// addTo gives each server its flags. A misspelt name would compare a server with itself.
func (m memberFlags) addTo(servers []server) error {
	for name, flags := range m {
		at := slices.IndexFunc(servers, func(s server) bool { return s.name == name })
		if at < 0 {
			return fmt.Errorf("-flag names the server %q: add %s=BINARY", name, name)
		}
		servers[at].flags = flags
	}
	return nil
}

func main() {
	// The client shares the CPUs with the members, so it should spend little on garbage collection.
	debug.SetGCPercent(400)
	debug.SetMemoryLimit(4 << 30)
	if len(os.Args) == 4 && os.Args[1] == observerCommand {
		observe(os.Args[2], os.Args[3])
		return
	}
	if len(os.Args) == 4 && os.Args[1] == probeCommand {
		probe(os.Args[2], os.Args[3])
		return
	}
	if len(os.Args) == 2 && os.Args[1] == loopCommand {
		spin()
	}
	flag.Var(extra, "flag", "`NAME=--FLAG=VALUE` for each member of a server; may be repeated.\n"+
		"{member} is the member's name, and {dir} a new directory that the members of a run share")
	flag.Usage = usage
	flag.Parse()
	servers, workloads, err := parseArguments(flag.Args())
	if err == nil {
		err = extra.addTo(servers)
	}
	if err == nil {
		err = compare(servers, workloads)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func usage() {
	fmt.Fprintln(os.Stderr, "usage: go run -C benches/production . [flags] NAME=BINARY[,BINARY]... [all | outages | disks | SCENARIO[,setting=number]...]...")
	flag.PrintDefaults()
	fmt.Fprintln(os.Stderr, "The default scenario is kube. Settings of all scenarios:", commonDefaults)
	for _, s := range scenarios {
		fmt.Fprintf(os.Stderr, "  %-20s %s\n", s.name, s.defaults)
	}
	fmt.Fprintf(os.Stderr, "  %-20s %s\n", matrixName, matrixDefaults)
}

func parseArguments(args []string) (servers []server, workloads []workload, err error) {
	var asked []string
	for _, arg := range args {
		name, binary, hasValue := strings.Cut(arg, "=")
		switch {
		case strings.HasPrefix(arg, "-"):
			return nil, nil, fmt.Errorf("put %s before the servers", arg)
		case hasValue && !strings.Contains(name, ","):
			if slices.ContainsFunc(servers, func(s server) bool { return s.name == name }) {
				return nil, nil, fmt.Errorf("two servers are named %q: rename one", name)
			}
			for program := range strings.SplitSeq(binary, ",") {
				if _, err := exec.LookPath(program); err != nil {
					return nil, nil, fmt.Errorf("server %s: %w: give the absolute path of a program", name, err)
				}
			}
			servers = append(servers, server{name: name, binary: binary})
		case arg == "all" || arg == "outages" || arg == "disks":
			for _, s := range scenarios {
				if arg == "all" && !strings.HasPrefix(s.name, "soak") && !s.has("step") || strings.HasPrefix(s.name, strings.TrimSuffix(arg, "s")+"-") {
					asked = append(asked, s.name)
				}
			}
		default:
			asked = append(asked, arg)
		}
	}
	if len(servers) == 0 || *rounds < 1 {
		return nil, nil, errors.New("at least one server (NAME=BINARY) and one round are needed: see -help")
	}
	if len(asked) == 0 {
		asked = []string{"kube"}
	}
	for _, text := range asked {
		if name, given, _ := strings.Cut(text, ","); name == matrixName {
			matrix, err := parseMatrix(given)
			if err != nil {
				return nil, nil, err
			}
			workloads = append(workloads, matrix...)
			continue
		}
		w, err := parseWorkload(text)
		if err != nil {
			return nil, nil, err
		}
		if w.settings["sample"] > 0 && *logDir == "" {
			return nil, nil, errors.New("soak needs -logs DIRECTORY for its samples and its chart")
		}
		workloads = append(workloads, w)
	}
	return servers, workloads, nil
}

// compare prints a table for each workload. After an interrupt, it prints what it has.
func compare(servers []server, workloads []workload) error {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	dir, err := os.MkdirTemp("", "production")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	logs := cmp.Or(*logDir, dir)
	if err := errors.Join(os.MkdirAll(logs, 0o755), writeCertificates(dir)); err != nil {
		return err
	}
	var failure error
	var bars chart
	var outages, rates [][]plot
	runRounds := func(w workload, servers []server) [][]result {
		results := make([][]result, len(servers))
		for turn := 0; turn < *rounds*len(servers) && ctx.Err() == nil; turn++ {
			round, i := schedule(turn, len(servers))
			label, began := fmt.Sprintf("%s-%s-round%d", w.title, servers[i].name, round+1), time.Now()
			outcome := execute(ctx, w, servers[i], dir, filepath.Join(logs, url.QueryEscape(label)))
			if w.inMatrix {
				printVerdict(os.Stdout, w.title, servers[i].name, outcome)
			} else {
				fmt.Fprintf(os.Stderr, "%s: %.0f s, %d errors %s\n", label, time.Since(began).Seconds(), outcome.errorCount(), outcome.Failure)
			}
			// A series of rates ends with an overload on purpose.
			isRaised := w.settings["step"] > 0 && w.settings["rate"] > w.settings["from"]
			if outcome.isBad() && !isRaised {
				failure = errors.New("some runs failed or had errors: see their tables")
			}
			results[i] = append(results[i], outcome)
		}
		return results
	}
	for at, w := range workloads {
		if w.settings["disk"] > 0 && os.Geteuid() != 0 {
			fmt.Printf("\n%s is skipped: only root can mount its file systems.\n", w.title)
			continue
		}
		if w.inMatrix && (at == 0 || !workloads[at-1].inMatrix) {
			fmt.Println(verdictHeader)
		}
		if w.settings["step"] > 0 {
			rungs := climb(ctx, w, servers, runRounds)
			printRates(os.Stdout, w.title, servers, rungs)
			if rates = append(rates, ratePlots(w.title, servers, rungs)); *curves != "" {
				failure = cmp.Or(os.WriteFile(*curves, []byte(drawPlots(ratesCaption, rates)), 0o644), failure)
			}
			if ctx.Err() != nil {
				return context.Cause(ctx)
			}
			continue
		}
		results := runRounds(w, servers)
		if !w.inMatrix {
			printTable(os.Stdout, w.title, servers, results)
			bars.add(w.title, servers, results)
		}
		if *svg != "" {
			if err := os.WriteFile(*svg, []byte(bars.svg()), 0o644); err != nil {
				failure = err
			}
		}
		if row := latencyPlots(w.title, servers, results); row != nil && *timeline != "" {
			outages = append(outages, row)
			if err := os.WriteFile(*timeline, []byte(drawPlots(latencyCaption, outages)), 0o644); err != nil {
				failure = err
			}
		}
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
	}
	return failure
}

// schedule begins each round with the next server, so that a drift of the machine affects all servers alike.
func schedule(turn, servers int) (round, server int) {
	round = turn / servers
	return round, (turn + round) % servers
}
