//! A typed constant for each gRPC method, such as [`PUT`] or [`LEASE_GRANT`].

use std::marker::PhantomData;

use quorate_proto::methods as table;

/// A gRPC method, unary or streaming, with request type `Q` and response type `R`.
pub struct Method<Q, R> {
    pub(super) path: &'static str,
    /// Whether the method is idempotent, so that a failed call can be retried on another server.
    pub(super) repeatable: bool,
    messages: PhantomData<fn(Q) -> R>,
}

impl<Q, R> Clone for Method<Q, R> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<Q, R> Copy for Method<Q, R> {}

impl<Q, R> Method<Q, R> {
    /// A method that is never retried. `path` is `/package.Service/Method`.
    pub const fn new(path: &'static str) -> Self {
        Method { path, repeatable: false, messages: PhantomData }
    }

    pub fn path(self) -> &'static str {
        self.path
    }
}

macro_rules! constants {
    ($($method:ident $kind:ident $service:ident $handler:path, $name:ident($q:ty, $r:ty);)*) => {
        $(pub const $name: Method<$q, $r> = Method {
            path: table::Method::$method.path(),
            repeatable: table::Method::$method.is_idempotent(),
            messages: PhantomData,
        };)*
    };
}

quorate_proto::with_methods!(constants);
