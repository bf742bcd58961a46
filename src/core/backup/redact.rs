//! Removes secrets from entries without changing the result of replaying them.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use quorate_proto::raftpb;

use crate::auth::password::{self, Salt};
use crate::command::{Command, LoggedCommand};

/// Returns the data of `entry` for a backup. A login contains its token and changes no state, so it
/// becomes an empty entry. A plaintext password, as logged by members before etcd 3.5, is replaced
/// by its hash.
pub fn redacted(entry: &raftpb::Entry) -> Bytes {
    let is_request = entry.r#type() == raftpb::EntryType::EntryNormal;
    let Some(Ok(mut logged)) = is_request.then(|| LoggedCommand::decode(entry.data.clone())) else {
        return entry.data.clone();
    };
    let salt = Salt { id: logged.id, index: entry.index };
    let (clear, hashed) = match &mut logged.command {
        Command::Authenticate(_) => return Bytes::new(),
        Command::AuthUserAdd(add) => (&mut add.password, &mut add.hashed_password),
        Command::AuthUserChangePassword(change) => {
            (&mut change.password, &mut change.hashed_password)
        }
        _ => return entry.data.clone(),
    };
    *hashed = match password::chosen(&std::mem::take(clear), hashed, &salt) {
        Ok(hash) => STANDARD.encode(hash),
        // This is invalid base64, so the replay refuses the request too.
        Err(_) => "!".to_owned(),
    };
    logged.encode()
}

#[cfg(test)]
mod tests {
    use engine_api::Batch;
    use quorate_proto::etcdserverpb as pb;

    use super::*;
    use crate::auth::AuthStore;

    fn entry(command: Command) -> raftpb::Entry {
        let data = LoggedCommand::new(7, command).encode();
        raftpb::Entry { index: 9, data, ..Default::default() }
    }

    #[test]
    fn a_login_leaves_nothing_and_a_put_stays() {
        let login =
            pb::InternalAuthenticateRequest { simple_token: "token".into(), ..Default::default() };
        assert!(redacted(&entry(Command::Authenticate(login))).is_empty());
        let put = entry(Command::Put(pb::PutRequest { key: "a".into(), ..Default::default() }));
        assert_eq!(redacted(&put), put.data);
    }

    #[test]
    fn a_password_in_clear_becomes_what_its_entry_stores() {
        for password in ["open sesame".to_owned(), "open sesame".repeat(9)] {
            let add = pb::AuthUserAddRequest { name: "a".into(), password, ..Default::default() };
            let data = redacted(&entry(Command::AuthUserAdd(add.clone())));
            assert!(memchr::memmem::find(&data, b"sesame").is_none());
            let Command::AuthUserAdd(shipped) = LoggedCommand::decode(data).unwrap().command else {
                panic!("another request");
            };
            let stored = |add| {
                let (mut auth, salt) = (AuthStore::default(), Salt { id: 7, index: 9 });
                auth.user_add(add, &salt, &mut Batch::default()).ok()?;
                auth.password_of("a").ok().cloned()
            };
            assert_eq!(stored(&shipped), stored(&add));
        }
    }
}
