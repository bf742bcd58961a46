//! The simulated clients' users, and the permissions that the clients know them to have.
//!
//! Users are identified by the name in a certificate, because passwords and tokens would add
//! nondeterminism.

use std::rc::Rc;
use std::time::Duration;

use quorate_proto::authpb::permission::Type;
use quorate_proto::authpb::{Permission, UserAddOptions};
use quorate_proto::etcdserverpb as pb;
use quorate_proto::etcdserverpb::auth_server::Auth as _;
use quorate_server::api::grpc::auth::Auth;
use quorate_server::auth::identity::ClientCert;
use tonic::{Code, Request, Status};

use crate::world::{Failure, World};

/// The header of a client that tries another member after a refusal.
pub const MARK: &str = "client-api-version";

/// A caller.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum User {
    /// While there is no authentication.
    Anyone,
    Root,
    /// Reads `k0` to `k5` and writes `k0` to `k3`.
    Alice,
}

/// The kind of access to keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    Read,
    Write,
}

impl User {
    /// A request that this user makes.
    pub fn asks<T>(self, body: T) -> Request<T> {
        let mut request = Request::new(body);
        // As etcd's Go client does, so that a member that cannot serve refuses the call.
        request.metadata_mut().insert(MARK, "3.7".parse().expect("it is ASCII"));
        let name = match self {
            User::Anyone => return request,
            User::Root => "root",
            User::Alice => "alice",
        };
        let common_name = Some(name.to_owned());
        request.extensions_mut().insert(ClientCert { common_name });
        request
    }

    /// Whether the user has this access to a key. Alice may never access a range.
    pub fn may(self, access: Access, key: &[u8], range_end: &[u8]) -> bool {
        let end: &[u8] = if access == Access::Read { b"k6" } else { b"k4" };
        self != User::Alice || (range_end.is_empty() && (b"k0".as_slice()..end).contains(&key))
    }
}

/// Creates the users and switches authentication on, before any fault.
pub async fn set_up(world: &Rc<World>) {
    let permission = |perm_type: Type, key: &str, end: &str| {
        let (key, range_end) = (key.to_owned().into(), end.to_owned().into());
        let perm = Some(Permission { perm_type: perm_type as i32, key, range_end });
        pb::AuthRoleGrantPermissionRequest { name: "app".into(), perm }
    };
    let user = |name: &str| pb::AuthUserAddRequest {
        name: name.into(),
        options: Some(UserAddOptions { no_password: true }),
        ..Default::default()
    };
    let grant = |user: &str, role: &str| pb::AuthUserGrantRoleRequest {
        user: user.into(),
        role: role.into(),
    };
    let read = permission(Type::Read, "k4", "k6");
    let write = permission(Type::Readwrite, "k0", "k4");
    macro_rules! done {
        ($method:ident, $request:expr) => {
            loop {
                let request = $request.clone();
                let asked = world.call(0, |access| async move {
                    Auth(access).$method(Request::new(request)).await.map(drop)
                });
                match asked.await {
                    Ok(()) => break,
                    // The answer to an earlier try may have been late. Then the name exists
                    // already, or authentication is on and requires a user.
                    Err(Failure::Status(status))
                        if matches!(
                            status.code(),
                            Code::FailedPrecondition | Code::InvalidArgument
                        ) =>
                    {
                        break;
                    }
                    Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
                }
            }
        };
    }
    done!(user_add, user("root"));
    done!(user_grant_role, grant("root", "root"));
    done!(role_add, pb::AuthRoleAddRequest { name: "app".into() });
    done!(role_grant_permission, read);
    done!(role_grant_permission, write);
    done!(user_add, user("alice"));
    done!(user_grant_role, grant("alice", "app"));
    done!(auth_enable, pb::AuthEnableRequest {});
    world.users.set(true);
    world.count("authentication switched on");
}

/// Whether a member has refused the request because of the user.
pub fn is_denied(failure: &Failure) -> bool {
    matches!(failure, Failure::Status(status) if is_permission(status))
}

fn is_permission(status: &Status) -> bool {
    status.code() == Code::PermissionDenied
}
