//! Attributes a request to a client and a key prefix, for `quorate ctl top`, the limits and the
//! audit log.

use std::any::Any;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::Extensions;
use quorate_core::admission::top::{Labels, Name};
use quorate_core::limits;
use quorate_proto::etcdserverpb::request_op::Request as Op;
use quorate_proto::{etcdserverpb as pb, quoratepb};

use super::memory_budget::Account;
use crate::audit::Client;
use crate::auth::identity::ClientCert;

/// Labels a new connection with its IP address and certificate name. The labels are stored in the
/// account, because a JSON call has no other access to its connection.
pub fn label_connection(
    account: &Account,
    certificate: Option<&ClientCert>,
    common_name: Option<&str>,
) {
    let user = certificate.and_then(|certificate| certificate.common_name.as_deref());
    let address = account.remote().map(|remote| remote.ip().to_canonical().to_string());
    account.labels.get_or_init(|| Labels {
        user: Name::new(user.unwrap_or_default().as_bytes()),
        address: Name::new(address.unwrap_or_default().as_bytes()),
        prefix: Name::default(),
    });
    account.client.get_or_init(|| Client {
        certificate: common_name.map(Into::into),
        address: account.remote(),
    });
}

/// Returns the client that sent a request. A request that the member makes on a client's behalf has
/// no account, and may carry the client directly in its extensions.
pub fn client_of(extensions: &Extensions) -> Client {
    let of_account = extensions.get::<Arc<Account>>().and_then(|account| account.client.get());
    of_account.or_else(|| extensions.get()).cloned().unwrap_or_default()
}

/// Returns the client's identity for matching against limits. Unlike in labels, names are not
/// truncated.
pub fn limited_client<'a>(
    account: Option<&'a Arc<Account>>,
    user: Option<&'a str>,
) -> limits::Client<'a> {
    let certificate = || account?.client.get()?.certificate.as_deref();
    let address = account.and_then(|account| account.remote()).map(|at| at.ip().to_canonical());
    limits::Client { user: user.or_else(certificate).unwrap_or_default(), address }
}

/// Returns the address that a request came from, as limits see it.
pub fn address_of(extensions: &Extensions) -> Option<IpAddr> {
    limited_client(extensions.get(), None).address
}

/// The labels of a request for `key`, before its caller is authenticated.
pub fn labels_of(account: Option<&Arc<Account>>, key: &[u8]) -> Labels {
    account.and_then(|account| account.labels.get()).copied().unwrap_or_default().with_key(key)
}

/// Returns the key of a transaction's first operation, or else of its first compare. If that
/// operation is a put, also returns the length of its value.
pub fn txn_subject(txn: &pb::TxnRequest) -> Option<(&Bytes, Option<usize>)> {
    match txn.success.iter().chain(&txn.failure).find_map(|op| op.request.as_ref()) {
        Some(Op::RequestRange(range)) => Some((&range.key, None)),
        Some(Op::RequestPut(put)) => Some((&put.key, Some(put.value.len()))),
        Some(Op::RequestDeleteRange(delete)) => Some((&delete.key, None)),
        Some(Op::RequestTxn(nested)) => txn_subject(nested),
        None => txn.compare.first().map(|compare| (&compare.key, None)),
    }
}

/// The key that a v3 request is attributed to. Empty if it has none.
pub fn first_key(request: &dyn Any) -> &[u8] {
    if let Some(range) = request.downcast_ref::<pb::RangeRequest>() {
        &range.key
    } else if let Some(put) = request.downcast_ref::<pb::PutRequest>() {
        &put.key
    } else if let Some(txn) = request.downcast_ref::<pb::TxnRequest>() {
        txn_subject(txn).map_or(&[], |(key, _)| key)
    } else if let Some(delete) = request.downcast_ref::<pb::DeleteRangeRequest>() {
        &delete.key
    } else if let Some(list) = request.downcast_ref::<quoratepb::ListRequest>() {
        list.span.as_ref().map_or(&[], |span| &span.key)
    } else if let Some(sizes) = request.downcast_ref::<quoratepb::SizesRequest>() {
        sizes.span.as_ref().map_or(&[], |span| &span.key)
    } else if let Some(versions) = request.downcast_ref::<quoratepb::VersionsRequest>() {
        &versions.key
    } else {
        &[]
    }
}
