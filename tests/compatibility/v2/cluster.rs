//! Compares Quorate with etcd 3.4 on v2 statistics, the member list, and behaviour without a
//! quorum.

use serde_json::Value as Json;

use super::member::{Call, Member, Program};
use super::mixed::cluster;
use crate::kit::ports::free_address;
use crate::kit::process::wait_for;

/// The fields of statistics and their types, without the values.
fn shape(value: &Json) -> Json {
    match value {
        Json::Object(fields) => fields.iter().map(|(name, field)| (name, shape(field))).collect(),
        Json::Number(_) => 0.into(),
        Json::String(_) => "".into(),
        other => other.clone(),
    }
}

/// What a member says of itself while appends flow.
fn busy_stats(member: &Member, rate: &str) -> String {
    let mut stats = Json::Null;
    wait_for(rate, || {
        member.set("/a", "1");
        member.set("/a", "1");
        // etcd has no body while a rate is infinite.
        stats = member.get("/v2/stats/self").body.parse().unwrap_or_default();
        stats.get(rate).map(drop).ok_or_else(|| stats.to_string())
    });
    assert_eq!(stats["id"], member.id_of(&member.name));
    assert_eq!(stats["leaderInfo"]["leader"], member.get("/v2/members/leader").json()["id"]);
    format!("{} {}", stats["state"], shape(&stats))
}

fn followers(leader: &Member) -> String {
    let stats = leader.get("/v2/stats/leader").json();
    assert_eq!(stats["leader"], leader.id_of(&leader.name));
    stats["followers"].as_object().unwrap().values().map(shape).collect::<Json>().to_string()
}

/// A cluster loses one member by a removal, and another by a crash. Returns what its leader says on
/// the way.
fn life(program: Program) -> Vec<String> {
    let dir = tempfile::tempdir().unwrap();
    let mut members = cluster([(); 3].map(|()| program.clone()), dir.path());
    let leading = members[0].get("/v2/members/leader").json();
    members.sort_by_key(|member| leading["name"] != member.name);
    let [leader, second, third] = &mut members[..] else { panic!("there are three") };
    let mut said = vec![busy_stats(leader, "sendPkgRate"), busy_stats(second, "recvPkgRate")];
    said.push(followers(leader));

    let id = leader.id_of(&third.name);
    let say = |call: Call| {
        let reply = leader.call(&call);
        let headers = ["x-etcd-index", "x-raft-index"].map(|name| reply.headers.contains_key(name));
        let Call { method, target, .. } = call;
        format!("{method} {target}: {} {headers:?} {}", reply.status, reply.body).replace(&id, "ID")
    };
    let of_third = |method| Call::new(method, &format!("/v2/members/{id}"));
    // etcd 3.4 answers a change of the members before its raft counts it as applied, and drops the
    // next change until then. A write between them waits for that.
    let change = |call: Call| {
        leader.set("/a", "1");
        say(call)
    };
    let moved = free_address();
    third.stop();
    said.extend([second.peer, moved].map(|to| change(of_third("PUT").peer_at(to))));
    assert!(leader.get("/v2/members").body.contains(&moved.to_string()));
    leader.set("/a", "1");
    // It is refused as long as the stopped member counts as connected.
    leader.until(&of_third("DELETE"), 204);
    said.extend([change(of_third("DELETE")), followers(leader)]);

    second.kill();
    leader.until(&Call::new("GET", "/v2/members/leader"), 503);
    assert_eq!(leader.value("/a").as_deref(), Some("1"));
    assert_eq!(["/v2/members", "/v2/machines"].map(|page| leader.get(page).status), [200; 2]);
    let calls = [
        Call::new("GET", "/v2/members/leader"),
        Call::new("GET", "/v2/stats/leader"),
        Call::new("POST", "/v2/members").peer_at(moved),
        Call::new("PUT", "/v2/keys/a?ttl=x"),
        Call::new("PUT", "/v2/keys/a?value=2"),
        Call::new("GET", "/v2/keys/a?quorum=true"),
    ];
    // Some wait for their time limit.
    std::thread::scope(|scope| {
        let waiting = calls.map(|call| scope.spawn(move || say(call)));
        said.extend(waiting.map(|call| call.join().unwrap()));
    });
    said
}

#[test]
fn statistics_members_and_a_lost_quorum_are_told_as_by_etcd() {
    needs::require!(Slow, Etcd34);
    let [etcd, quorate] = std::thread::scope(|scope| {
        let lives = [Program::etcd(), Program::Quorate].map(|of| scope.spawn(|| life(of)));
        lives.map(|life| life.join().unwrap())
    });
    assert!(quorate == etcd, "Quorate: {quorate:#?}\netcd: {etcd:#?}");
}
