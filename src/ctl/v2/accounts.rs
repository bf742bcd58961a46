//! `user`, `role` and `auth`.

use http::Method;
use quorate_client::v2::Request;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::exit::{BAD_ARGS, CommandExit};
use super::flags::ParsedArgs;
use super::session::Session;
use crate::output::{self, line};
use crate::password;

#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(default)]
struct Paths {
    read: Option<Vec<String>>,
    write: Option<Vec<String>>,
}

#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(default)]
struct Permissions {
    kv: Paths,
}

#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(default)]
struct Role {
    role: String,
    permissions: Permissions,
    #[serde(skip_serializing_if = "Option::is_none")]
    grant: Option<Permissions>,
    #[serde(skip_serializing_if = "Option::is_none")]
    revoke: Option<Permissions>,
}

#[derive(Default, Serialize)]
struct UserChange<'a> {
    user: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    password: &'a str,
    roles: Option<()>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    grant: &'a [&'a str],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    revoke: &'a [&'a str],
}

fn refused(text: impl std::fmt::Display) -> CommandExit {
    CommandExit::with(BAD_ARGS, text)
}

/// Returns the only argument. `what` names it in the error.
pub fn single<'a>(args: &'a ParsedArgs, what: &str) -> Result<&'a str, CommandExit> {
    match &args.words[..] {
        [name] => Ok(name),
        _ => Err(refused(format_args!("Please provide a {what}"))),
    }
}

/// Refuses the arguments of a command that takes none.
pub fn nothing(args: &ParsedArgs) -> Result<(), CommandExit> {
    if args.words.is_empty() { Ok(()) } else { Err(refused("No arguments accepted")) }
}

/// Sends a request, and accepts any success status.
async fn ask(session: &Session, request: Request) -> Result<(), CommandExit> {
    let asking = async { session.client.send(&request).await?.accepted() };
    session.manage(asking).await.map(|_| ())
}

pub async fn switch(session: &Session, is_on: bool) -> Result<(), CommandExit> {
    let method = if is_on { Method::PUT } else { Method::DELETE };
    ask(session, Request::new(method, "/v2/auth/enable")).await?;
    line(if is_on { "Authentication Enabled" } else { "Authentication Disabled" })?;
    Ok(())
}

/// Prints the names of all users or roles. `field` is the JSON field that holds an entry's name.
pub async fn list(session: &Session, path: &str, field: &str) -> Result<(), CommandExit> {
    let request = Request::new(Method::GET, &format!("/v2/auth/{path}"));
    let listed: Value = session.manage(session.client.call(&request)).await?;
    for entry in listed[path].as_array().into_iter().flatten() {
        line(output::listed(entry[field].as_str().unwrap_or_default()))?;
    }
    Ok(())
}

pub async fn remove(session: &Session, path: &str, name: &str) -> Result<(), CommandExit> {
    ask(session, Request::new(Method::DELETE, &format!("/v2/auth/{path}/{name}"))).await?;
    let what = if path == "users" { "User" } else { "Role" };
    line(format_args!("{what} {name} removed"))?;
    Ok(())
}

async fn change_user(session: &Session, change: UserChange<'_>) -> Result<(), CommandExit> {
    let path = format!("/v2/auth/users/{}", change.user);
    ask(session, Request::new(Method::PUT, &path).json(&change)).await
}

/// Adds a user. `user` may be `name:password`.
pub async fn add_user(session: &Session, user: &str) -> Result<(), CommandExit> {
    let (user, password) = match user.split_once(':') {
        Some((user, password)) => (user, password.to_owned()),
        None => (user, new_password()?),
    };
    change_user(session, UserChange { user, password: &password, ..UserChange::default() }).await?;
    line(format_args!("User {user} created"))?;
    Ok(())
}

pub async fn set_password(session: &Session, user: &str) -> Result<(), CommandExit> {
    let password = new_password()?;
    change_user(session, UserChange { user, password: &password, ..UserChange::default() }).await?;
    line("Password updated")?;
    Ok(())
}

fn new_password() -> Result<String, CommandExit> {
    let asked = password::ask("New password: ");
    asked.map_err(|failure| refused(format_args!("Error reading password: {failure}")))
}

pub async fn user(session: &Session, name: &str) -> Result<(), CommandExit> {
    let request = Request::new(Method::GET, &format!("/v2/auth/users/{name}"));
    let user: Value = session.manage(session.client.call(&request)).await?;
    let roles: Vec<&str> = user["roles"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|role| role["role"].as_str().or(role.as_str()))
        .collect();
    // etcdctl prints one leading space per role.
    line(format_args!(
        "User: {name}\nRoles: {}{}",
        " ".repeat(roles.len()),
        output::listed(&roles.join(" "))
    ))?;
    Ok(())
}

/// Returns the values of `--roles`, which may be repeated.
pub fn roles(args: &ParsedArgs) -> Result<Vec<&str>, CommandExit> {
    let roles: Vec<&str> = args.all("roles").collect();
    if roles.is_empty() {
        Err(refused("No roles specified; please use `--roles`"))
    } else {
        Ok(roles)
    }
}

pub async fn change_roles(
    session: &Session,
    user: &str,
    roles: &[&str],
    grants: bool,
) -> Result<(), CommandExit> {
    let (grant, revoke) = if grants { (roles, &[][..]) } else { (&[][..], roles) };
    change_user(session, UserChange { user, grant, revoke, ..UserChange::default() }).await?;
    line(format_args!("User {user} updated"))?;
    Ok(())
}

async fn get_role(session: &Session, name: &str) -> Result<Role, CommandExit> {
    let request = Request::new(Method::GET, &format!("/v2/auth/roles/{name}"));
    session.manage(session.client.call(&request)).await
}

async fn put_role(session: &Session, role: &Role) -> Result<Role, CommandExit> {
    let request = Request::new(Method::PUT, &format!("/v2/auth/roles/{}", role.role)).json(role);
    session.manage(session.client.call(&request)).await
}

pub async fn add_role(session: &Session, name: &str) -> Result<(), CommandExit> {
    if get_role(session, name).await.is_ok() {
        return Err(refused(format_args!("Role {name} already exists")));
    }
    put_role(session, &Role { role: name.to_owned(), ..Role::default() }).await?;
    line(format_args!("Role {name} created"))?;
    Ok(())
}

pub async fn role(session: &Session, name: &str) -> Result<(), CommandExit> {
    let Role { role, permissions: Permissions { kv }, .. } = get_role(session, name).await?;
    let listed = |paths: Option<Vec<String>>| -> String {
        paths.into_iter().flatten().map(|path| format!("\n\t{}", output::listed(&path))).collect()
    };
    line(format_args!("Role: {role}\nKV Read:{}\nKV Write:{}", listed(kv.read), listed(kv.write)))?;
    Ok(())
}

/// A path, and the access to it that is granted or revoked.
pub struct Access {
    path: String,
    read: bool,
    write: bool,
}

impl Access {
    /// Reads `--path`, `--read`, `--write` and `--readwrite`.
    pub fn of(args: &ParsedArgs) -> Result<Self, CommandExit> {
        let path = args.text("path").to_owned();
        if path.is_empty() {
            return Err(refused("No path specified; please use `--path`"));
        }
        let clean = canonical(&path);
        if clean != path {
            let clean = quorate_flags::shell::word(&clean);
            return Err(refused(format_args!("Not canonical path; please use `--path={clean}`")));
        }
        let (read, write) = match ["read", "write", "readwrite"].map(|flag| args.is(flag)) {
            [true, false, false] => (true, false),
            [false, true, false] => (false, true),
            [false, false, true] => (true, true),
            _ => {
                return Err(refused(
                    "Please specify exactly one of --read, --write or --readwrite",
                ));
            }
        };
        Ok(Access { path, read, write })
    }

    fn permissions(&self) -> Permissions {
        let paths = |has: bool| has.then(|| vec![self.path.clone()]);
        Permissions { kv: Paths { read: paths(self.read), write: paths(self.write) } }
    }
}

/// Normalises a path: adds a leading slash, and resolves `.`, `..` and empty components.
fn canonical(path: &str) -> String {
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    let end = if path.ends_with('/') && !parts.is_empty() { "/" } else { "" };
    format!("/{}{end}", parts.join("/"))
}

pub async fn change_role(
    session: &Session,
    name: &str,
    access: &Access,
    grants: bool,
) -> Result<(), CommandExit> {
    let before = get_role(session, name).await?;
    let change = Some(access.permissions());
    let (grant, revoke) = if grants { (change, None) } else { (None, change) };
    let role = Role { role: name.to_owned(), grant, revoke, ..Role::default() };
    let after = put_role(session, &role).await?;
    let unchanged = match grants {
        _ if before != after => "",
        true => "Role unchanged; already granted",
        false => "Role unchanged; already revoked",
    };
    line(format_args!("{unchanged}Role {name} updated"))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_canonical() {
        for (path, clean) in [("x//y", "/x/y"), ("/x/", "/x/"), ("/a/../b/.", "/b"), ("/", "/")] {
            assert_eq!(canonical(path), clean);
        }
    }

    #[test]
    fn a_change_has_only_what_changes() {
        let change = UserChange { user: "bob", grant: &["r"], ..UserChange::default() };
        let json = serde_json::to_string(&change).unwrap();
        assert_eq!(json, r#"{"user":"bob","roles":null,"grant":["r"]}"#);
    }
}
