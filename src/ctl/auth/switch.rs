//! `auth`

use std::ffi::OsString;

use clap::Subcommand;
use quorate_client::{ServerError, methods};
use quorate_proto::etcdserverpb as pb;

use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Page, Reply, as_message};
use crate::session::Session;

#[derive(Subcommand, Debug)]
pub enum AuthCommand {
    /// Disable authentication
    #[command(override_usage = "disable [flags]")]
    Disable { args: Vec<OsString> },
    /// Enable authentication; the root user must exist
    #[command(override_usage = "enable [flags]")]
    Enable { args: Vec<OsString> },
    /// Print whether authentication is enabled
    #[command(override_usage = "status [flags]")]
    Status { args: Vec<OsString> },
}

async fn enable(session: &Session) -> Result<(), Failure> {
    let request = pb::AuthEnableRequest {};
    match session.call(methods::AUTH_ENABLE, &request).await {
        Err(failure) if failure.is(ServerError::RootRoleMissing) => {}
        answer => return answer.map(drop),
    }
    let (user, role) = ("root".to_owned(), "root".to_owned());
    session.call(methods::ROLE_ADD, &pb::AuthRoleAddRequest { name: role.clone() }).await?;
    session.call(methods::USER_GRANT_ROLE, &pb::AuthUserGrantRoleRequest { user, role }).await?;
    session.call(methods::AUTH_ENABLE, &request).await.map(drop)
}

pub async fn run(command: AuthCommand, globals: &Globals) -> Result<(), Failure> {
    let (name, args) = match &command {
        AuthCommand::Disable { args } => ("disable", args),
        AuthCommand::Enable { args } => ("enable", args),
        AuthCommand::Status { args } => ("status", args),
    };
    if !args.is_empty() {
        let message = format!("auth {name} command does not accept any arguments");
        return Err(Failure::arguments(message));
    }
    let (session, printer) = globals.open()?;
    match command {
        AuthCommand::Disable { .. } => {
            session.call(methods::AUTH_DISABLE, &pb::AuthDisableRequest {}).await?;
            output::line("Authentication Disabled")
        }
        AuthCommand::Enable { .. } => {
            session.in_time(enable(&session)).await?;
            output::line("Authentication Enabled")
        }
        AuthCommand::Status { .. } => {
            printer.show(&session.call(methods::AUTH_STATUS, &pb::AuthStatusRequest {}).await?)
        }
    }
}

impl Reply for pb::AuthStatusResponse {
    fn simple(&self, page: &mut Page) {
        page.line(format_args!("Authentication Status: {}", self.enabled));
        page.line(format_args!("AuthRevision: {}", self.auth_revision));
    }

    as_message!();
}
