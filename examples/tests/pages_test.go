package tests

import (
	"crypto/tls"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

const guide = "../../docs/guide.md"

// A listing is a link to a file, followed by a code block.
var listing = regexp.MustCompile("(?ms)(\\]\\(\\.\\./examples/([^)]+)\\):\n\n```\\w+\n).*?^```$")

func TestGuideShowsEveryFileAsItIs(t *testing.T) {
	shown := map[string]bool{}
	page := listing.ReplaceAllStringFunc(read(guide), func(old string) string {
		match := listing.FindStringSubmatch(old)
		shown["../"+match[2]] = true
		return match[1] + read("../"+match[2]) + "```"
	})
	if os.Getenv("REWRITE_DOCS") == "1" {
		if err := os.WriteFile(guide, []byte(page), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if page != read(guide) {
		t.Error("the guide's code differs from the files: run REWRITE_DOCS=1 scripts/test examples")
	}
	for _, extension := range []string{"go", "py", "sh"} {
		for _, file := range must(filepath.Glob("../*/*." + extension)) {
			if !shown[file] && filepath.Dir(file) != "../tests" {
				t.Error("the guide does not show ", file)
			}
		}
	}
}

func TestGuideQuotesErrorsThatExist(t *testing.T) {
	statuses := read("../../src/server/status.rs") + read("../../src/core/limits/refusal.rs")
	rows := regexp.MustCompile(`(?m)^\| (.*?) \| .* \| (?:no effect|\*\*unknown\*\*) \|`).FindAllStringSubmatch(read(guide), -1)
	if len(rows) == 0 {
		t.Fatal("the guide has no table of errors")
	}
	for _, row := range rows {
		for _, text := range regexp.MustCompile("`(.*?)`").FindAllStringSubmatch(row[1], -1) {
			// The quoted words end the error's text, or stand before the name of a rule.
			if !strings.Contains(statuses, text[1]+`"`) && !strings.Contains(statuses, text[1]+` {}: "`) {
				t.Error("the server has no error ", text[0])
			}
		}
	}
}

func TestVersionsAgree(t *testing.T) {
	benchmark := read("../../benches/production/go.mod")
	for _, module := range regexp.MustCompile(`\S+ v\d\S+`).FindAllString(read("../go.mod"), -1) {
		if !strings.Contains(benchmark, module) {
			t.Errorf("benches/production lacks %s, so the two would not share compiled packages", module)
		}
	}
	for file, pattern := range map[string]string{"../go.mod": `client/v3 \S+`, "../requirements.txt": `aetcd==\S+`} {
		pin := strings.ReplaceAll(regexp.MustCompile(pattern).FindString(read(file)), " ", "@")
		if pin == "" || !strings.Contains(read(guide), pin) {
			t.Errorf("the guide does not install the client of %s: %q", file, pin)
		}
	}
}

func TestCertificatesSecureACluster(t *testing.T) {
	t.Parallel()
	creation, _, _ := strings.Cut(read("../../docs/operations/certificates.md"), "\n## Renewing")
	blocks := regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllStringSubmatch(creation, -1)
	if len(blocks) != 5 {
		t.Fatalf("the page has %d blocks of commands, and this test runs 5", len(blocks))
	}
	dir := t.TempDir()
	shell := func(script string) *process { return start(t, "-C", dir, "sh", "-euc", script) }
	shell(blocks[0][1] + blocks[1][1] + blocks[2][1]).succeeds()
	dir += "/pki"

	// The certificates are as printed. The members get loopback addresses and temporary directories.
	var clients, peers, moves []string
	for i := range 3 {
		ip := fmt.Sprint("10.0.0.", i+1)
		clients, peers = append(clients, freeAddress()), append(peers, freeAddress())
		moves = append(moves, ip+":2379", clients[i], ip+":2380", peers[i])
		for _, kind := range []string{"server", "peer"} {
			file := fmt.Sprintf("%s/m%d-%s", dir, i+1, kind)
			if err := must(tls.LoadX509KeyPair(file+".crt", file+".key")).Leaf.VerifyHostname(ip); err != nil {
				t.Fatal(err)
			}
		}
	}
	onLoopback := func(script string, more ...string) *process {
		script = strings.NewReplacer(append(more, moves...)...).Replace(script)
		if left := regexp.MustCompile(`10\.0\.0\.|\$IP|:23(79|80)\b|/var/lib`).FindString(script); left != "" {
			t.Fatalf("%s is left in %s", left, script)
		}
		return shell(script)
	}
	for i := range 3 {
		onLoopback(blocks[3][1], "NAME=m1 IP=10.0.0.1\n", fmt.Sprintf("NAME=m%d\nexec ", i+1),
			"$IP:2379", clients[i], "$IP:2380", peers[i], "/var/lib/quorate", t.TempDir())
	}
	works := func(p *process) bool {
		eventually(t, "an exit", p.ended)
		return p.command.ProcessState.Success()
	}
	eventually(t, "a healthy cluster", func() bool { return works(onLoopback(blocks[4][1])) })
	if got := shell("ENDPOINTS=https://" + clients[0] + " CACERT=ca.crt CERT=app.crt KEY=app.key counter a").succeeds(); got != "1" {
		t.Fatal("the counter is ", got)
	}

	for _, c := range []struct {
		address, flags string
		admitted       bool
	}{
		{clients[0], "--cacert ca.crt --cert root.crt --key root.key", true},
		{clients[0], "--cacert ca.crt", false},
		{peers[0], "--cacert peer-ca.crt --cert m2-peer.crt --key m2-peer.key", true},
		{peers[0], "--cacert peer-ca.crt --cert app.crt --key app.key", false},
	} {
		if works(shell("curl -fsS "+c.flags+" https://"+c.address+"/version")) != c.admitted {
			t.Errorf("want %+v", c)
		}
	}
}
