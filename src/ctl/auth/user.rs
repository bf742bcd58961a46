//! `user`

use std::ffi::OsString;

use clap::{Args, Subcommand};
use quorate_client::methods;
use quorate_proto::authpb::UserAddOptions;
use quorate_proto::etcdserverpb as pb;

use super::names;
use super::role::Role;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Confirmation, Page, Reply, as_message};
use crate::password;

#[derive(Subcommand, Debug)]
pub enum UserCommand {
    /// Add a user
    #[command(override_usage = "add [flags] <name or name:password>")]
    Add(AddArgs),
    /// Delete a user
    #[command(override_usage = "delete [flags] <name>")]
    Delete { name: Vec<OsString> },
    /// Print the roles of a user
    #[command(override_usage = "get [flags] <name>")]
    Get(GetArgs),
    /// Grant a role to a user
    #[command(override_usage = "grant-role [flags] <name> <role>")]
    GrantRole { names: Vec<OsString> },
    /// List the users
    #[command(override_usage = "list [flags]")]
    List { args: Vec<OsString> },
    /// Change the password of a user
    #[command(override_usage = "passwd [flags] <name>")]
    Passwd(PasswordArgs),
    /// Revoke a role from a user
    #[command(override_usage = "revoke-role [flags] <name> <role>")]
    RevokeRole { names: Vec<OsString> },
}

#[derive(Args, Debug)]
pub struct AddArgs {
    name: Vec<OsString>,
    /// Prompt for the password twice; with --interactive=false, read it from standard input
    #[arg(long, default_value = "true")]
    interactive: bool,
    /// Password of the new user
    #[arg(long, value_name = "string", default_value = "")]
    new_user_password: String,
    /// Create a user without a password, who can authenticate only by certificate common name
    #[arg(long)]
    no_password: bool,
}

#[derive(Args, Debug)]
pub struct GetArgs {
    name: Vec<OsString>,
    /// Also print the permissions of the user's roles
    #[arg(long)]
    detail: bool,
}

#[derive(Args, Debug)]
pub struct PasswordArgs {
    name: Vec<OsString>,
    /// Prompt for the password twice; with --interactive=false, read it from standard input
    #[arg(long, default_value = "true")]
    interactive: bool,
}

fn new_password(user: &str, interactive: bool) -> Result<String, Failure> {
    if interactive { password::ask_new(user) } else { password::read_word() }
}

/// The name and the password of a new user.
fn credentials(args: AddArgs) -> Result<(String, String), Failure> {
    let [name] = names(args.name, "user add command requires user name as its argument")?;
    if args.no_password && !args.new_user_password.is_empty() {
        let message = "--no-password and --new-user-password exclude each other: choose one";
        return Err(Failure::arguments(message));
    }
    if args.no_password {
        return Ok((name, String::new()));
    }
    if !args.new_user_password.is_empty() {
        return Ok((name, args.new_user_password));
    }
    match name.split_once(':') {
        Some(("", _)) => Err(Failure::arguments("empty user name is not allowed")),
        Some((name, password)) => Ok((name.to_owned(), password.to_owned())),
        None => {
            let password = new_password(&name, args.interactive)?;
            Ok((name, password))
        }
    }
}

pub async fn run(command: UserCommand, globals: &Globals) -> Result<(), Failure> {
    match command {
        UserCommand::Add(args) => {
            let no_password = args.no_password;
            let (name, password) = credentials(args)?;
            let (session, printer) = globals.open_patient()?;
            let message = format!("User {name} created");
            let options = Some(UserAddOptions { no_password });
            let request =
                pb::AuthUserAddRequest { name, password, options, hashed_password: String::new() };
            let reply = session.call(methods::USER_ADD, &request).await?;
            printer.show(&Confirmation::new(message, reply))
        }
        UserCommand::Delete { name } => {
            let [name] = names(name, "user delete command requires user name as its argument")?;
            let (session, printer) = globals.open_patient()?;
            let message = format!("User {name} deleted");
            let reply =
                session.call(methods::USER_DELETE, &pb::AuthUserDeleteRequest { name }).await?;
            printer.show(&Confirmation::new(message, reply))
        }
        UserCommand::Get(args) => get(args, globals).await,
        UserCommand::GrantRole { names: args } => {
            let wanted = "user grant command requires user name and role name as its argument";
            let [user, role] = names(args, wanted)?;
            let (session, printer) = globals.open_patient()?;
            let message = format!("Role {role} is granted to user {user}");
            let request = pb::AuthUserGrantRoleRequest { user, role };
            let reply = session.call(methods::USER_GRANT_ROLE, &request).await?;
            printer.show(&Confirmation::new(message, reply))
        }
        UserCommand::List { args } => {
            let [] = names(args, "user list command requires no arguments")?;
            let (session, printer) = globals.open_patient()?;
            printer.show(&session.call(methods::USER_LIST, &pb::AuthUserListRequest {}).await?)
        }
        UserCommand::Passwd(args) => {
            let wanted = "user passwd command requires user name as its argument";
            let [name] = names(args.name, wanted)?;
            let password = new_password(&name, args.interactive)?;
            let (session, printer) = globals.open_patient()?;
            let request = pb::AuthUserChangePasswordRequest {
                name,
                password,
                hashed_password: String::new(),
            };
            let reply = session.call(methods::USER_CHANGE_PASSWORD, &request).await?;
            let message = "Password updated".to_owned();
            printer.show(&Confirmation::new(message, reply))
        }
        UserCommand::RevokeRole { names: args } => {
            let wanted = "user revoke-role requires user name and role name as its argument";
            let [name, role] = names(args, wanted)?;
            let (session, printer) = globals.open_patient()?;
            let message = format!("Role {role} is revoked from user {name}");
            let request = pb::AuthUserRevokeRoleRequest { name, role };
            let reply = session.call(methods::USER_REVOKE_ROLE, &request).await?;
            printer.show(&Confirmation::new(message, reply))
        }
    }
}

async fn get(args: GetArgs, globals: &Globals) -> Result<(), Failure> {
    let [name] = names(args.name, "user get command requires user name as its argument")?;
    let (session, printer) = globals.open_patient()?;
    let request = pb::AuthUserGetRequest { name: name.clone() };
    let reply = session.call(methods::USER_GET, &request).await?;
    if !args.detail {
        return printer.show(&User { name, reply });
    }
    output::line(format_args!("User: {}", output::name(&name)))?;
    for role in reply.roles {
        output::line("")?;
        let request = pb::AuthRoleGetRequest { role: role.clone() };
        let reply = session.call(methods::ROLE_GET, &request).await?;
        printer.show(&Role { name: role, reply })?;
    }
    Ok(())
}

struct User {
    name: String,
    reply: pb::AuthUserGetResponse,
}

impl Reply for User {
    fn simple(&self, page: &mut Page) {
        page.line(format_args!("User: {}", output::name(&self.name)));
        let roles: String =
            self.reply.roles.iter().map(|role| format!(" {}", output::name(role))).collect();
        page.line(format_args!("Roles:{roles}"));
    }

    fn json(&self, page: &mut Page) {
        output::Object::of(page, &self.reply);
    }

    fn protobuf(&self) -> Result<Vec<u8>, output::Unsupported> {
        Ok(prost::Message::encode_to_vec(&self.reply))
    }
}

impl Reply for pb::AuthUserListResponse {
    fn simple(&self, page: &mut Page) {
        self.users.iter().for_each(|user| page.line(output::name(user)));
    }

    as_message!();
}
