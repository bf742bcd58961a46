//! `role`

use std::ffi::OsString;

use bytes::Bytes;
use clap::{Args, Subcommand};
use quorate_client::methods;
use quorate_proto::authpb::Permission;
use quorate_proto::authpb::permission::Type;
use quorate_proto::etcdserverpb as pb;

use super::names;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Confirmation, Object, Page, Reply, Unsupported, as_message, quoted};
use crate::values::{at_most, bytes, prefix_end};

/// The `range_end` of an open-ended range.
const OPEN: &[u8] = b"\0";

#[derive(Subcommand, Debug)]
pub enum RoleCommand {
    /// Add a role
    #[command(override_usage = "add [flags] <role>")]
    Add { name: Vec<OsString> },
    /// Delete a role
    #[command(override_usage = "delete [flags] <role>")]
    Delete { name: Vec<OsString> },
    /// Print the permissions of a role
    #[command(override_usage = "get [flags] <role>")]
    Get { name: Vec<OsString> },
    /// Grant a role permission to read or write keys
    #[command(
        override_usage = "grant-permission [flags] <role> <read|write|readwrite> <key> [range_end]"
    )]
    GrantPermission(PermissionArgs),
    /// List the roles
    #[command(override_usage = "list [flags]")]
    List { args: Vec<OsString> },
    /// Revoke a role's permission on keys
    #[command(override_usage = "revoke-permission [flags] <role> <key> [range_end]")]
    RevokePermission(PermissionArgs),
}

#[derive(Args, Debug, Default)]
pub struct PermissionArgs {
    args: Vec<OsString>,
    /// All keys that begin with <key>
    #[arg(long)]
    prefix: bool,
    /// All keys greater than or equal to <key>, in byte order
    #[arg(long)]
    from_key: bool,
}

impl PermissionArgs {
    /// Returns the key and `range_end` that the arguments `<key> [range_end]` and the flags select.
    fn range(&self, words: &[OsString]) -> Result<(Bytes, Bytes), Failure> {
        let (prefix, from_key) = (self.prefix, self.from_key);
        if prefix && from_key {
            return Err(Failure::arguments("--from-key and --prefix flags are mutually exclusive"));
        }
        let key = bytes(&words[0]);
        let end = match at_most(2, words)?.get(1).filter(|end| !end.is_empty() || !key.is_empty()) {
            None if prefix => prefix_end(&key),
            None if from_key => Bytes::from_static(OPEN),
            None => Bytes::new(),
            Some(_) if prefix || from_key => {
                let flag = if prefix { "--prefix" } else { "--from-key" };
                let message = format!("unexpected endkey argument with {flag} flag");
                return Err(Failure::arguments(message));
            }
            Some(end) => bytes(end),
        };
        // An empty key stands for the smallest possible key.
        Ok((if key.is_empty() { Bytes::from_static(b"\0") } else { key }, end))
    }
}

fn permission_type(text: &OsString) -> Result<Type, Failure> {
    let text = text.to_string_lossy();
    Type::from_str_name(&text.to_uppercase()).ok_or_else(|| {
        Failure::arguments(format!("invalid permission type: {text}"))
            .hint("the types are read, write and readwrite")
    })
}

pub async fn run(command: RoleCommand, globals: &Globals) -> Result<(), Failure> {
    match command {
        RoleCommand::Add { name } => {
            let [name] = names(name, "role add command requires role name as its argument")?;
            let (session, printer) = globals.open_patient()?;
            let message = format!("Role {name} created");
            let reply = session.call(methods::ROLE_ADD, &pb::AuthRoleAddRequest { name }).await?;
            printer.show(&Confirmation::new(message, reply))
        }
        RoleCommand::Delete { name } => {
            let [role] = names(name, "role delete command requires role name as its argument")?;
            let (session, printer) = globals.open_patient()?;
            let message = format!("Role {role} deleted");
            let reply =
                session.call(methods::ROLE_DELETE, &pb::AuthRoleDeleteRequest { role }).await?;
            printer.show(&Confirmation::new(message, reply))
        }
        RoleCommand::Get { name } => {
            let [name] = names(name, "role get command requires role name as its argument")?;
            let (session, printer) = globals.open_patient()?;
            let request = pb::AuthRoleGetRequest { role: name.clone() };
            let reply = session.call(methods::ROLE_GET, &request).await?;
            printer.show(&Role { name, reply })
        }
        RoleCommand::List { args } => {
            let [] = names(args, "role list command requires no arguments")?;
            let (session, printer) = globals.open_patient()?;
            printer.show(&session.call(methods::ROLE_LIST, &pb::AuthRoleListRequest {}).await?)
        }
        RoleCommand::GrantPermission(args) => grant(args, globals).await,
        RoleCommand::RevokePermission(args) => revoke(args, globals).await,
    }
}

async fn grant(args: PermissionArgs, globals: &Globals) -> Result<(), Failure> {
    let [role, kind, range @ ..] = &args.args[..] else { return Err(few_for_grant()) };
    if range.is_empty() {
        return Err(few_for_grant());
    }
    let perm_type = permission_type(kind)?.into();
    let (key, range_end) = args.range(range)?;
    let [name] = names(vec![role.clone()], "")?;
    let (session, printer) = globals.open_patient()?;
    let message = format!("Role {name} updated");
    let perm = Some(Permission { perm_type, key, range_end });
    let request = pb::AuthRoleGrantPermissionRequest { name, perm };
    let reply = session.call(methods::ROLE_GRANT_PERMISSION, &request).await?;
    printer.show(&Confirmation::new(message, reply))
}

fn few_for_grant() -> Failure {
    Failure::arguments(
        "role grant command requires role name, permission type, and key [endkey] as its argument",
    )
}

async fn revoke(args: PermissionArgs, globals: &Globals) -> Result<(), Failure> {
    let [role, range @ ..] = &args.args[..] else { return Err(few_for_revoke()) };
    let Some(first) = range.first() else { return Err(few_for_revoke()) };
    let (key, range_end) = args.range(range)?;
    let [role] = names(vec![role.clone()], "")?;
    let (session, printer) = globals.open_patient()?;
    let message = revoked(&role, &bytes(first), &range_end);
    let request = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
    let reply = session.call(methods::ROLE_REVOKE_PERMISSION, &request).await?;
    printer.show(&Confirmation::new(message, reply))
}

fn few_for_revoke() -> Failure {
    Failure::arguments(
        "role revoke-permission command requires role name and key [endkey] as its argument",
    )
}

fn revoked(role: &str, key: &[u8], end: &[u8]) -> Vec<u8> {
    let what = match end {
        b"" => [b"key ", key].concat(),
        OPEN => [b"range [", key, b", <open ended>"].concat(),
        _ => [b"range [", key, b", ", end, b")"].concat(),
    };
    [b"Permission of ", &what[..], b" is revoked from role ", role.as_bytes()].concat()
}

/// A role with its permissions.
pub struct Role {
    pub name: String,
    pub reply: pb::AuthRoleGetResponse,
}

fn range(page: &mut Page, permission: &Permission) {
    let Permission { key, range_end, .. } = permission;
    page.raw(b"\t");
    match &range_end[..] {
        b"" => page.raw(key),
        end => {
            page.raw(b"[");
            page.raw(key);
            page.raw(b", ");
            match end {
                OPEN => page.raw(b"<open ended>"),
                end => {
                    page.raw(end);
                    page.raw(b")");
                }
            }
            if !key.is_empty() && prefix_end(key) == *range_end {
                page.raw(b" (prefix ");
                page.raw(key);
                page.raw(b")");
            }
        }
    }
    page.line("");
}

impl Reply for Role {
    fn simple(&self, page: &mut Page) {
        page.line(format_args!("Role {}", output::name(&self.name)));
        // The root role has full access without any explicit permission.
        let everything = Permission {
            perm_type: Type::Readwrite.into(),
            key: Bytes::new(),
            range_end: Bytes::from_static(OPEN),
        };
        let permissions = match &self.reply.perm[..] {
            [] if self.name == "root" => std::slice::from_ref(&everything),
            permissions => permissions,
        };
        for (title, kind) in [("KV Read:", Type::Read), ("KV Write:", Type::Write)] {
            page.line(title);
            let kinds = [i32::from(kind), Type::Readwrite.into()];
            let shown = permissions.iter().filter(|it| kinds.contains(&it.perm_type));
            shown.for_each(|permission| range(page, permission));
        }
    }

    fn json(&self, page: &mut Page) {
        Object::of(page, &self.reply);
    }

    fn fields(&self, page: &mut Page) -> Result<(), Unsupported> {
        page.header(self.reply.header.as_ref());
        for Permission { perm_type, key, range_end } in &self.reply.perm {
            let kind = Type::try_from(*perm_type).map_or("UNKNOWN", |kind| kind.as_str_name());
            // etcdctl prints a second space here.
            page.field("PermType", format_args!(" {kind}"));
            page.field("Key", quoted(key));
            page.field("RangeEnd", quoted(range_end));
        }
        Ok(())
    }

    fn protobuf(&self) -> Result<Vec<u8>, Unsupported> {
        Ok(prost::Message::encode_to_vec(&self.reply))
    }
}

impl Reply for pb::AuthRoleListResponse {
    fn simple(&self, page: &mut Page) {
        self.roles.iter().for_each(|role| page.line(output::name(role)));
    }

    fn fields(&self, page: &mut Page) -> Result<(), Unsupported> {
        page.header(self.header.as_ref());
        let roles: String =
            self.roles.iter().map(|role| " ".to_owned() + &quoted(role.as_bytes())).collect();
        page.line(format_args!("\"Roles\" :{roles}"));
        Ok(())
    }

    as_message!();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_a_key_two_keys_a_prefix_or_open() {
        let range = |prefix, from_key, words: &[&str]| {
            let args = PermissionArgs { prefix, from_key, ..Default::default() };
            let words: Vec<OsString> = words.iter().map(OsString::from).collect();
            let range = args.range(&words).map_err(|failure| failure.message);
            range.map(|(key, end)| (key.to_vec(), end.to_vec()))
        };
        let wanted = |key: &[u8], end: &[u8]| Ok((key.to_vec(), end.to_vec()));
        assert_eq!(range(false, false, &["a"]), wanted(b"a", b""));
        assert_eq!(range(false, false, &["a", "c"]), wanted(b"a", b"c"));
        assert_eq!(range(true, false, &["a"]), wanted(b"a", b"b"));
        assert_eq!(range(false, true, &["a"]), wanted(b"a", b"\0"));
        assert_eq!(range(true, false, &[""]), wanted(b"\0", b"\0"));
        assert_eq!(range(false, false, &[""]), wanted(b"\0", b""));
        assert_eq!(range(false, true, &[""]), wanted(b"\0", b"\0"));
        assert_eq!(range(true, false, &["", ""]), wanted(b"\0", b"\0"));
        assert_eq!(range(false, false, &["", "z"]), wanted(b"\0", b"z"));
        assert!(range(true, false, &["", "z"]).is_err() && range(false, true, &["", "z"]).is_err());
        let refused = range(true, false, &["a", "b"]).unwrap_err();
        assert_eq!(refused, "unexpected endkey argument with --prefix flag");
        assert!(range(true, true, &["a"]).is_err());
    }
}
