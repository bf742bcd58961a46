//! Sends the same seeded random v2 requests to Quorate and to etcd 3.4. Status, headers and body
//! must be equal.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use seeded::{Random, env_number};
use serde_json::{Value as Json, json};

use super::member::{Call, Member, Program, Reply};

/// Headers that say something to clients of the v2 API.
const HEADERS: [&str; 7] = [
    "content-type",
    "x-etcd-index",
    "allow",
    "location",
    "access-control-allow-origin",
    "x-content-type-options",
    "content-length",
];

struct Generator(Random);

impl Generator {
    fn below(&mut self, end: usize) -> usize {
        self.0.below(end as u64) as usize
    }

    fn of<'a>(&mut self, items: &[&'a str]) -> &'a str {
        items[self.below(items.len())]
    }

    /// A path below `/v2/keys`. Few names, so that calls meet.
    fn key(&mut self) -> String {
        let parts = self.below(4);
        let names = ["a", "b", "ab", "_h", "c%21", "a%2Fb", "%C3%A9", "d+e", "a&b", "%00%01"];
        let mut key: String = (0..parts).map(|_| format!("/{}", self.of(&names))).collect();
        key += self.of(&["", "", "", "", "", "/", "//x", "/./y", "/%2e%2e/z"]);
        key
    }

    fn parameters(&mut self, names: &[&str], index: u64) -> String {
        let mut text = String::new();
        for _ in 0..self.below(4) {
            let name = self.of(names);
            let value = match name {
                "value" | "prevValue" => {
                    self.of(&["1", "2", "", "a+b", "%3Cb%3E", "%ff%C3", "%E2%80%A8", "x%0Ay%22%5C"])
                }
                "ttl" => self.of(&["1000", "2000000", "", "-1", "x", "8000000000"]),
                "prevIndex" | "waitIndex" => {
                    let recent = index.saturating_sub(self.below(12) as u64);
                    write!(text, "{name}={recent}&").unwrap();
                    continue;
                }
                _ => self.of(&["true", "true", "true", "false", "1", "F", "", "yes"]),
            };
            write!(text, "{name}={value}&").unwrap();
        }
        text += self.of(&["", "", "", "", "", "", "", "%zz", "a;b", "unknown=1"]);
        text
    }

    fn call(&mut self, index: u64) -> Call {
        const WRITES: [&str; 9] = [
            "value",
            "value",
            "value",
            "ttl",
            "dir",
            "prevExist",
            "prevValue",
            "prevIndex",
            "refresh",
        ];
        const READS: [&str; 3] = ["recursive", "quorum", "noValueOnSuccess"];
        if self.below(25) == 0 {
            return self.other();
        }
        let key = self.key();
        let method =
            self.of(&["PUT", "PUT", "PUT", "POST", "DELETE", "GET", "GET", "HEAD", "PATCH"]);
        let query = match method {
            "PUT" | "POST" => {
                self.parameters(&[&WRITES[..], &["noValueOnSuccess", "wait"]].concat(), index)
            }
            "DELETE" => {
                self.parameters(&["dir", "recursive", "recursive", "prevValue", "prevIndex"], index)
            }
            // Else nodes come in any order from etcd.
            _ => self.parameters(&READS, index) + "&sorted=true",
        };
        let target = format!("/v2/keys{key}");
        match (method, self.below(3)) {
            ("PUT" | "POST", 0 | 1) => Call::new(method, &target).form(&query),
            _ => Call::new(method, &format!("{target}?{query}")),
        }
    }

    /// A request for something else than a key.
    fn other(&mut self) -> Call {
        let target = self.of(&[
            "/v2",
            "/v2/",
            "/v2/keysx",
            "/v2/stats",
            "/v2/stats/store/",
            "/v2/machines",
            "/v2/machines/",
            "/v2/members/x",
            "/v2/members/1",
            "/v2/auth/enable",
            "/v2/auth/users",
            "/v2/auth/users/nobody",
            "/v2/auth/roles",
            "/v2/auth/roles/guest",
            "/v2/auth/users/a/b",
            "/v2/auth/enable/",
        ]);
        let method = self.of(&["GET", "GET", "PUT", "DELETE", "PATCH", "HEAD"]);
        Call::new(method, target).body(self.of(&["", "{}", "x"]))
    }
}

/// Removes what a clock decides.
fn timeless(value: Json) -> Json {
    match value {
        Json::Object(fields) => {
            let fields = fields.into_iter().map(|(name, field)| {
                let is_time = name == "expiration" || name == "ttl";
                (name, if is_time { json!(true) } else { timeless(field) })
            });
            Json::Object(fields.collect())
        }
        Json::Array(items) => items.into_iter().map(timeless).collect(),
        value => value,
    }
}

/// All of a response that must be equal, as text.
fn seen(member: &Member, call: &Call, reply: &Reply) -> String {
    let mut text = format!("{}\n", reply.status);
    let has_time = reply.body.contains("\"expiration\"");
    for name in HEADERS {
        // Go leaves the length out of what it sends in parts.
        let is_length = name == "content-length";
        let skips = is_length && (has_time || reply.body.len() > 2000 || call.method == "HEAD");
        if let Some(value) = reply.headers.get(name).filter(|_| !skips) {
            writeln!(text, "{name}: {value}").unwrap();
        }
    }
    for name in ["x-etcd-cluster-id", "x-raft-index", "x-raft-term"] {
        writeln!(text, "{name}: {}", reply.headers.contains_key(name)).unwrap();
    }
    let body = reply.body.replace(&member.client.to_string(), "CLIENT");
    let body = body.replace(&member.peer.to_string(), "PEER");
    match serde_json::from_str(&body) {
        // The order of fields counts as well; only with times it cannot be compared.
        Ok(json) if has_time => text + &timeless(json).to_string(),
        _ => text + &body,
    }
}

struct Pair {
    _dir: tempfile::TempDir,
    members: [Member; 2],
}

impl Pair {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        // etcd's default.
        let flags = ["--cors=*"];
        let start = |name: &str, program| Member::start(program, &dir.path().join(name), &flags);
        let members = [start("etcd", Program::etcd()), start("quorate", Program::Quorate)];
        Pair { _dir: dir, members }
    }

    /// What differs, if anything does; and the tree's index.
    fn call(&self, call: &Call) -> Result<u64, String> {
        let [etcd, quorate] = self.members.each_ref().map(|member| {
            let reply = member.call(call);
            let index = reply.headers.get("x-etcd-index").and_then(|index| index.parse().ok());
            (seen(member, call, &reply), index)
        });
        if etcd.0 == quorate.0 {
            return Ok(etcd.1.unwrap_or(0));
        }
        Err(format!("{call:?}\netcd: {}\nquorate: {}", etcd.0, quorate.0))
    }

    /// The first difference that the calls make.
    fn difference(calls: &[Call]) -> Option<String> {
        let pair = Pair::start();
        calls.iter().find_map(|call| pair.call(call).err())
    }
}

/// Leaves out calls as long as there is a difference.
fn shortest(mut calls: Vec<Call>) -> String {
    let mut told = Pair::difference(&calls).unwrap_or_else(|| "it does not come again".to_owned());
    let mut part = calls.len() / 2;
    while part > 0 {
        let mut from = 0;
        while from < calls.len() {
            let end = (from + part).min(calls.len());
            let fewer = [&calls[..from], &calls[end..]].concat();
            match Pair::difference(&fewer) {
                Some(difference) => (calls, told) = (fewer, difference),
                None => from = end,
            }
        }
        part /= 2;
    }
    format!("{calls:#?}\n{told}")
}

/// What the metrics say of the calls. Gets with a quorum are left out, because the start of a
/// member waits with them.
fn counted(member: &Member) -> BTreeSet<String> {
    let page = member.get("/metrics").body;
    let names = ["received_total{", "failed_total{", "successful_duration_seconds_count{"];
    let is_counted = |line: &&str| {
        let name = line.strip_prefix("etcd_http_");
        name.is_some_and(|name| names.iter().any(|known| name.starts_with(known)))
            && !line.contains("\"QGET\"")
            && !line.ends_with(" 0")
    };
    page.lines().filter(is_counted).map(str::to_owned).collect()
}

/// `V2_SEED` and `V2_CALLS` choose others.
#[test]
fn random_calls_have_the_replies_of_etcd() {
    needs::require!(Slow);
    let seed = env_number("V2_SEED", 1);
    let mut generator = Generator(Random::new(seed));
    let pair = Pair::start();
    let (mut calls, mut index) = (Vec::new(), 0);
    for _ in 0..env_number("V2_CALLS", 3000) {
        let call = Call { version: generator.of(&["1.0", "1.1"]), ..generator.call(index) };
        calls.push(call.clone());
        match pair.call(&call) {
            Ok(now) => index = index.max(now),
            Err(difference) => {
                drop(pair);
                panic!("seed {seed}: {difference}\nthe shortest case: {}", shortest(calls));
            }
        }
    }
    assert!(index > 50, "only {index} changes were made");
    let [etcd, quorate] = pair.members.each_ref().map(counted);
    assert_eq!(quorate, etcd);
    assert!(etcd.len() > 10, "{etcd:?}");
    let metrics = pair.members[1].get("/metrics").body;
    for line in ["writes_total{action=\"set\"} ", "reads_total{action=\"get\"} "] {
        let line = format!("etcd_debugging_store_{line}");
        let value = metrics.lines().find_map(|found| found.strip_prefix(&line));
        assert!(value.is_some_and(|value| value != "0"), "{line}{value:?}");
    }
}

#[test]
fn a_form_beyond_the_limit_is_refused_as_by_etcd() {
    let pair = Pair::start();
    let form = format!("value={}", "x".repeat((10 << 20) - 5));
    let call = Call::new("PUT", "/v2/keys/long").form(&form);
    let [etcd, quorate] = pair.members.each_ref().map(|one| seen(one, &call, &one.call(&call)));
    assert!(etcd.contains("POST too large"));
    assert_eq!(quorate, etcd);
    assert_eq!(pair.members[1].value("/long"), None);
}

#[test]
fn users_and_roles_have_the_replies_of_etcd() {
    needs::require!(Slow);
    const NOBODY: Option<&str> = None;
    const ROOT: Option<&str> = Some("Basic cm9vdDpwdw==");
    const ANN: Option<&str> = Some("Basic YW5uOmE=");
    let role = r#"{"role":"r","permissions":{"kv":{"read":["/r/*"],"write":["/r/a"]}}}"#;
    let grant = r#"{"role":"r","grant":{"kv":{"read":["/s"],"write":null}}}"#;
    let to_nobody = grant.replace("\"r\"", "\"s\"");
    let calls = [
        ("GET", "/v2/auth/enable", "", NOBODY),
        ("PUT", "/v2/auth/enable", "", NOBODY),
        ("PUT", "/v2/auth/users/root", r#"{"user":"root","password":"pw"}"#, NOBODY),
        ("PUT", "/v2/auth/users/ann", r#"{"user":"ann","password":"a"}"#, NOBODY),
        ("PUT", "/v2/auth/users/bob", r#"{"user":"bob"}"#, NOBODY),
        ("PUT", "/v2/auth/users/bob", r#"{"user":"ann"}"#, NOBODY),
        ("PUT", "/v2/auth/users/bob", "x", NOBODY),
        ("PUT", "/v2/auth/users/bob", r#"{"user":"bob","grant":["r"]}"#, NOBODY),
        ("PUT", "/v2/auth/roles/r", role, NOBODY),
        ("PUT", "/v2/auth/roles/r", role, NOBODY),
        ("PUT", "/v2/auth/roles/r", grant, NOBODY),
        ("PUT", "/v2/auth/roles/r", grant, NOBODY),
        ("PUT", "/v2/auth/roles/s", to_nobody.as_str(), NOBODY),
        ("PUT", "/v2/auth/roles/root", r#"{"role":"root"}"#, NOBODY),
        ("PUT", "/v2/auth/users/ann", r#"{"user":"ann","grant":["r"]}"#, NOBODY),
        ("PUT", "/v2/auth/users/ann", r#"{"user":"ann","grant":["r"]}"#, NOBODY),
        ("PUT", "/v2/auth/users/ann", r#"{"user":"ann","revoke":["s"]}"#, NOBODY),
        ("PUT", "/v2/auth/users/ann", r#"{"user":"ann"}"#, NOBODY),
        ("GET", "/v2/auth/users", "", NOBODY),
        ("GET", "/v2/auth/users/ann", "", NOBODY),
        ("GET", "/v2/auth/roles", "", NOBODY),
        ("DELETE", "/v2/auth/users/bob", "", NOBODY),
        ("DELETE", "/v2/auth/roles/s", "", NOBODY),
        ("PUT", "/v2/auth/enable", "", NOBODY),
        ("PUT", "/v2/auth/enable", "", ROOT),
        ("GET", "/v2/auth/users", "", NOBODY),
        ("GET", "/v2/auth/users", "", ANN),
        ("GET", "/v2/auth/roles", "", ROOT),
        ("PUT", "/v2/keys/q?value=1", "", NOBODY),
        ("PUT", "/v2/keys/r/a?value=1", "", ANN),
        ("PUT", "/v2/keys/r/b?value=1", "", ANN),
        ("GET", "/v2/keys/r/a", "", ANN),
        ("GET", "/v2/keys/r?recursive=true", "", ANN),
        ("GET", "/v2/keys/r/?recursive=true", "", ANN),
        ("GET", "/v2/keys/q", "", ANN),
        ("GET", "/v2/keys/q", "", Some("Basic YW5uOmI=")),
        ("GET", "/v2/keys/q", "", Some("Bearer x")),
        ("GET", "/v2/keys/q", "", Some("")),
        ("GET", "/v2/keys", "", NOBODY),
        ("DELETE", "/v2/members/1", "", ANN),
        ("DELETE", "/v2/auth/users/root", "", ROOT),
        ("DELETE", "/v2/auth/roles/guest", "", ROOT),
        ("GET", "/v2/keys/q", "", NOBODY),
        ("DELETE", "/v2/auth/enable", "", ROOT),
        ("DELETE", "/v2/auth/enable", "", ROOT),
        ("GET", "/v2/keys/q", "", NOBODY),
    ];
    let pair = Pair::start();
    for (method, target, body, login) in calls {
        let mut call = Call::new(method, target).body(body);
        if let Some(login) = login {
            call = call.with("Authorization", login);
        }
        let [etcd, quorate] = pair.members.each_ref().map(|member| {
            let reply = member.call(&call);
            let names = ["content-type", "x-etcd-index"];
            let headers = names.map(|name| reply.headers.get(name).cloned());
            (reply.status, headers, reply.headers.contains_key("x-etcd-cluster-id"), reply.body)
        });
        assert_eq!(quorate, etcd, "{call:?}");
    }
}
