//! The table of all gRPC methods, generated from the .proto files. Routing, the JSON gateway,
//! metrics, the audit log, the client and the proxies all read it.
//!
//! Code that needs a method's Rust types calls `with_methods!(callback)`. That invokes the macro
//! `callback` with one row for each method, and `with_json_methods!` does so for the methods that
//! have a JSON path:
//!
//! ```text
//! // Method, CallType, service, handler, the client's constant, and the messages
//! Put Unary kv kv_server::Kv::put, PUT(PutRequest, PutResponse);
//! ```

/// Which side of a method, if any, sends a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CallType {
    Unary,
    ClientStream,
    ServerStream,
    Bidi,
}

impl CallType {
    /// Returns the value of the metric label `grpc_type`.
    pub const fn label(self) -> &'static str {
        match self {
            CallType::Unary => "unary",
            CallType::ClientStream => "client_stream",
            CallType::ServerStream => "server_stream",
            CallType::Bidi => "bidi_stream",
        }
    }
}

struct Info {
    service: Service,
    name: &'static str,
    call_type: CallType,
    read_only: bool,
    idempotent: bool,
    sensitive: bool,
    waits: bool,
}

macro_rules! services {
    ($($service:ident = $name:literal,)*) => {
        /// A service on the client port.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Service {
            $($service,)*
        }

        impl Service {
            /// Returns `package.Service`.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Service::$service => $name,)*
                }
            }
        }
    };
}

macro_rules! methods {
    ($($method:ident $path:literal [$($json:literal),*] $info:expr;)*) => {
        /// A method of a service on the client port.
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
        pub enum Method {
            $($method,)*
        }

        static INFO: [Info; Method::ALL.len()] = [$($info,)*];

        impl Method {
            /// Every method, in the order of declaration.
            pub const ALL: &[Method] = &[$(Method::$method,)*];

            /// Returns `/package.Service/Method`.
            pub const fn path(self) -> &'static str {
                match self {
                    $(Method::$method => $path,)*
                }
            }

            /// The inverse of [`Method::path`].
            pub fn from_path(path: &str) -> Option<Method> {
                match path {
                    $($path => Some(Method::$method),)*
                    _ => None,
                }
            }

            /// Looks up a path of the JSON gateway, given without its prefix `/v3/`.
            #[deny(unreachable_patterns, reason = "two methods cannot share a path")]
            pub fn from_json_path(path: &str) -> Option<Method> {
                match path {
                    $($($json => Some(Method::$method),)*)*
                    _ => None,
                }
            }
        }
    };
}

include!("generated/methods.rs");

impl Method {
    const fn info(self) -> &'static Info {
        &INFO[self as usize]
    }

    pub const fn service(self) -> Service {
        self.info().service
    }

    /// Returns the service with its package, the method's name, and the type of its calls.
    pub const fn parts(self) -> (&'static str, &'static str, CallType) {
        (self.service().name(), self.info().name, self.info().call_type)
    }

    /// Whether either side sends a stream.
    pub const fn is_stream(self) -> bool {
        !matches!(self.info().call_type, CallType::Unary)
    }

    /// Whether the method never changes state, whatever the request contains.
    pub const fn is_read_only(self) -> bool {
        self.info().read_only
    }

    /// Whether it is safe to retry a call that may already have been executed.
    pub const fn is_idempotent(self) -> bool {
        self.info().read_only || self.info().idempotent
    }

    /// Whether the audit log records this method even when it omits ordinary reads.
    pub const fn is_sensitive(self) -> bool {
        self.info().sensitive
    }

    /// Whether a unary call may block on other clients, in which case a long call does not count as
    /// slow.
    pub const fn waits(self) -> bool {
        self.info().waits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_names_its_method_and_no_other() {
        for method in Method::ALL {
            let (service, name, _) = method.parts();
            assert_eq!(Method::from_path(&format!("/{service}/{name}")), Some(*method));
        }
        for path in
            ["", "/", "/etcdserverpb.KV/range", "etcdserverpb.KV/Range", "/etcdserverpb.KV/"]
        {
            assert_eq!(Method::from_path(path), None, "{path}");
        }
    }

    #[test]
    fn every_method_of_etcds_gateway_has_a_json_path() {
        macro_rules! list {
            ($($method:ident $kind:ident $service:ident $handler:path, $name:ident $types:tt;)*) => {
                [$(Method::$method),*]
            };
        }
        let with_json = with_json_methods!(list);
        for &method in Method::ALL {
            let is_grpc_only = method == Method::RangeStream
                || method.service() == Service::Health
                || method.service().name().starts_with("quoratepb.");
            assert_eq!(with_json.contains(&method), !is_grpc_only, "{method:?}");
        }
        for path in ["lease/revoke", "kv/lease/revoke"] {
            assert_eq!(Method::from_json_path(path), Some(Method::LeaseRevoke));
        }
    }

    #[test]
    fn a_keep_alive_may_be_retried_but_is_not_a_read() {
        let properties = |method: Method| (method.is_read_only(), method.is_idempotent());
        assert_eq!(properties(Method::Range), (true, true));
        assert_eq!(properties(Method::LeaseKeepAlive), (false, true));
        assert_eq!(properties(Method::Txn), (false, false));
    }
}
