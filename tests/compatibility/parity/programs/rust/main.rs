//! The parity suite's test application for the etcd-client crate. ../../journal.rs describes its
//! output.
//!
//! Arguments: NAME ENDPOINT[,ENDPOINT...]

use std::env;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use etcd_client::{Client, ConnectOptions, Error, LockOptions, WatchStream};
use tokio::time::{interval, sleep};

const LEASE: Duration = Duration::from_secs(30);

fn say(text: &str) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is set");
    println!("{} {}", now.as_millis(), text.replace('\n', " "));
}

/// Renews a lease until the stream ends.
async fn renew(client: &mut Client, lease: i64) -> Result<(), Error> {
    let (mut keeper, mut responses) = client.lease_keep_alive(lease).await?;
    loop {
        sleep(LEASE / 3).await;
        keeper.keep_alive().await?;
        if responses.message().await?.is_none() {
            return Ok(());
        }
    }
}

/// The library leaves it to the application to open a new stream.
async fn keep_alive(mut client: Client, lease: i64) {
    loop {
        let end = renew(&mut client, lease).await;
        say(&format!("note the keep-alives have ended: {end:?}"));
        sleep(Duration::from_secs(1)).await;
    }
}

/// The library picks an endpoint at random, and a watch ends with its member. So this tries until
/// the watch is on `endpoint`, or else chance would decide whether it survives.
async fn watch_on(client: &mut Client, endpoint: &str) -> Result<WatchStream, Error> {
    let list = client.member_list().await?;
    let wanted = list.members().iter().find(|member| member.client_urls() == [endpoint]);
    let wanted = wanted.expect("the endpoint is a member's").id();
    loop {
        let mut responses = client.watch("marker", None).await?;
        let created = responses.message().await?.expect("the watch is created");
        if created.header().is_some_and(|header| header.member_id() == wanted) {
            return Ok(responses);
        }
    }
}

async fn report_events(mut responses: WatchStream) -> Result<(), Error> {
    while let Some(response) = responses.message().await? {
        for pair in response.events().iter().filter_map(|event| event.kv()) {
            say(&format!("event {}", pair.value_str()?));
        }
    }
    Ok(())
}

async fn call(mut client: Client, key: String, number: u64) {
    say(&format!("call {number}"));
    let result = if number.is_multiple_of(2) {
        client.put(key, "value", None).await.map(drop)
    } else {
        client.get(key, None).await.map(drop)
    };
    match result {
        Ok(()) => say(&format!("ok {number}")),
        Err(error) => say(&format!("failed {number} {error}")),
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let args: Vec<String> = env::args().collect();
    let name = &args[1];
    let endpoints: Vec<&str> = args[2].split(',').collect();
    let login = env::var("APP_USER").ok().zip(env::var("APP_PASSWORD").ok());
    let options = login.map(|(user, password)| {
        ConnectOptions::new().with_user(user, password).with_auto_token_refresh(true)
    });
    let mut client = Client::connect(&endpoints, options).await?;

    let lease = client.lease_grant(LEASE.as_secs().cast_signed(), None).await?.id();
    tokio::spawn(keep_alive(client.clone(), lease));
    let options = LockOptions::new().with_lease(lease);
    let lock = client.lock(format!("{name}/lock"), Some(options)).await?;
    say(&format!("holds lock {}", String::from_utf8_lossy(lock.key())));

    let responses = watch_on(&mut client, endpoints[0]).await?;
    say("holds watch");
    tokio::spawn(async {
        let error = report_events(responses).await.err().map(|error| error.to_string());
        say(&format!("lost watch it has ended: {}", error.unwrap_or_default()));
    });

    let mut ticks = interval(Duration::from_millis(100));
    for number in 0.. {
        ticks.tick().await;
        tokio::spawn(call(client.clone(), format!("{name}/key"), number));
    }
    Ok(())
}
