//! Checks that the console API keeps its released routes, parameters and response fields.
//! console.txt lists them, and may only grow.

use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::Value;
use tempfile::TempDir;

use super::fields::Fields;
use crate::kit::browser::{Browser, b64};
use crate::kit::server::{Kind, Member};

/// Gives the route `limits` some rules to show.
const LIMITS: &str = concat!(
    "--limits-file=",
    env!("CARGO_MANIFEST_DIR"),
    "/tests/compatibility/released/limits.yml"
);

struct Step {
    /// The words before the route.
    marks: Vec<&'static str>,
    route: &'static str,
    /// Only `watch` has more than one.
    requests: Vec<Value>,
    released: &'static str,
}

impl Step {
    fn parse(text: &'static str, plan: &Value) -> Step {
        let fields_at = text.find("\n.").unwrap_or(text.len());
        let (call, released) = text.split_at(fields_at);
        let (head, json) = call.split_at(call.find('{').expect(call));
        let mut marks = Vec::from_iter(head.split_whitespace());
        let route = marks.pop().expect(call);
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis();
        let json = json.replace("$PLAN", &plan.to_string()).replace("$NOW", &now.to_string());
        let encode = |part: &str| part.strip_prefix('@').map_or_else(|| part.to_owned(), b64);
        let json = Vec::from_iter(json.split('"').map(encode)).join("\"");
        let requests = serde_json::Deserializer::from_str(&json).into_iter();
        Step { marks, route, requests: requests.map(|it| it.expect(call)).collect(), released }
    }

    fn lacks(&self, reply: &Value) -> Vec<&str> {
        let mut fields = Fields::default();
        fields.add(reply);
        fields.lacks(self.released)
    }

    async fn call(&self, page: &Browser) -> Value {
        let request = self.requests[0].clone();
        if self.marks.contains(&"await") {
            return page.poll(self.route, request, |reply| self.lacks(reply).is_empty()).await;
        }
        let expected = self.marks.iter().find_map(|mark| mark.parse().ok()).unwrap_or(200);
        let (status, reply) = page.call(self.route, request).await;
        assert_eq!((status, self.lacks(&reply)), (expected, vec![]), "{}: {reply}", self.route);
        reply
    }

    async fn watch(&self, page: &Browser) -> Fields {
        let mut socket = page.socket().await.unwrap();
        for request in &self.requests {
            socket.send(request.clone()).await;
        }
        let mut fields = Fields::default();
        while !fields.lacks(self.released).is_empty() {
            let message = socket.next().await;
            // The test shows this if the fields never come.
            eprintln!("{message}");
            fields.add(&message);
        }
        fields
    }
}

/// Checks the steps of console.txt, and returns the fields of their replies.
async fn run_steps(member: &Member, mut page: Browser) -> Vec<Fields> {
    let mut found = Vec::new();
    let gateway = Browser::on_member(member.client_port);
    let mut plan = Value::Null;
    for text in include_str!("console.txt").split("\n$ ").skip(1) {
        let step = Step::parse(text, &plan);
        let mut fields = Fields::default();
        if step.route.starts_with("/v3/") {
            let reply = gateway.send("POST", step.route, step.requests[0].to_string()).await;
            assert_eq!(reply.status, 200, "{text}: {reply:?}");
        } else if step.route == "watch" {
            fields = step.watch(&page).await;
        } else if !(step.marks.contains(&"backup") && page.is_on_member()) {
            let reply = step.call(&page).await;
            plan = reply.get("plan").cloned().unwrap_or(plan);
            page.token = reply["token"].as_str().map(str::to_owned).or(page.token);
            fields.add(&reply);
        }
        found.push(fields);
    }
    found
}

fn backup_flag(name: &str, dir: &TempDir) -> String {
    format!("{name}=file://{}", dir.path().display())
}

#[tokio::test]
async fn the_api_stays_on_a_member() {
    run_on_a_member().await;
}

pub(super) async fn run_on_a_member() -> Vec<Fields> {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::with_flags(Kind::Redb, &[&backup_flag("--backup-to", &dir), LIMITS]).await;
    run_steps(&member, Browser::on_member(member.client_port)).await
}

#[tokio::test]
async fn the_api_stays_in_the_command() {
    run_in_the_command().await;
}

pub(super) async fn run_in_the_command() -> Vec<Fields> {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::with_flags(Kind::Redb, &[&backup_flag("--backup-to", &dir), LIMITS]).await;
    let flags = [format!("--endpoints={}", member.client_url()), backup_flag("--from", &dir)];
    run_steps(&member, Browser::on_command(&flags)).await
}
