package tests

import (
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
	dir := t.TempDir()
	shell := func(script string) *process { return start(t, "-C", dir, "sh", "-euc", script) }
	page := read("../../docs/operations/certificates.md")
	block := func(words string) string {
		for _, match := range regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllStringSubmatch(page, -1) {
			if strings.Contains(match[1], words) {
				return match[1]
			}
		}
		t.Fatal("the page has no commands with ", words)
		return ""
	}

	// The members get loopback addresses.
	port := func(address string) string { return address[strings.LastIndex(address, ":"):] }
	var clients, peers, moves []string
	for i := range 4 {
		clients, peers = append(clients, freeAddress()), append(peers, freeAddress())
		moves = append(moves, fmt.Sprint("10.0.0.", i+1), clients[i]+port(peers[i])+port(freeAddress()))
	}
	onLoopback := strings.NewReplacer(moves...).Replace
	shell(onLoopback(block("quorate init"))).succeeds()
	for i := range 3 {
		shell(fmt.Sprintf("exec quorate --config-file cluster/members/m%d/quorate.yml", i+1))
	}
	works := func(p *process) bool {
		eventually(t, "an exit", p.ended)
		return p.command.ProcessState.Success()
	}
	const asRoot = ". cluster/clients/root/ctl.env\n"
	eventually(t, "a healthy cluster", func() bool { return works(shell(asRoot + "quorate ctl endpoint health")) })
	shell(block("auth enable")).succeeds()
	issue := shell(onLoopback(block("client app")) + "quorate cert --dir cluster client counter")
	issue.succeeds()
	steps := read(issue.stdout)
	shell(block("renew")).succeeds()
	shell(asRoot + strings.Join(regexp.MustCompile(`quorate ctl (user|role) .*`).FindAllString(steps, -1), "\n")).succeeds()

	count := "; ENDPOINTS=https://" + clients[0] + " CACERT=ca.crt CERT=client.crt KEY=client.key counter a"
	eventually(t, "the user's rights", func() bool { return works(shell("cd cluster/clients/counter" + count)) })
	if got := shell("cd cluster/clients/counter" + count).succeeds(); got != "1" {
		t.Fatal("the counter is ", got)
	}
	if works(shell("cd cluster/clients/app" + count)) {
		t.Error("app has written outside its prefix")
	}

	dir += "/cluster"
	pair := func(stem string) string { return " --cert " + stem + ".crt --key " + stem + ".key" }
	for _, c := range []struct {
		address, flags string
		admitted       bool
	}{
		{clients[0], "--cacert ca/ca.crt" + pair("clients/root/client"), true},
		{clients[0], "--cacert ca/ca.crt", false},
		{peers[0], "--cacert ca/peer-ca.crt" + pair("members/m2/peer"), true},
		{peers[0], "--cacert ca/peer-ca.crt" + pair("clients/app/client"), false},
	} {
		if works(shell("curl -fsS "+c.flags+" https://"+c.address+"/version")) != c.admitted {
			t.Errorf("want %+v", c)
		}
	}
}
