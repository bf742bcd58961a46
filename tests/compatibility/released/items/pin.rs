//! Macros that pin a declaration, by expanding it to code that an external program could write
//! against it.

pub use std::collections::BTreeMap;
pub use std::fmt::{Debug, Display};
pub use std::hash::Hash;
pub use std::io;
pub use std::path::{Path, PathBuf};
pub use std::process::ExitCode;
pub use std::time::Duration;

pub use bytes::Bytes;

pub fn any<T>() -> T {
    unreachable!("it is only compiled")
}

macro_rules! compiles {
    ($($code:tt)*) => {
        const _: () = {
            #[allow(clippy::all, reason = "one form serves all declarations")]
            fn pin() { $($code)* }
        };
    };
}

/// Struct literals, which a new field breaks.
macro_rules! structs {
    ($($($name:ident)::+ { $($field:ident: $type:ty),* })*) => {
        compiles! { $(let _ = $($name)::+ { $($field: any::<$type>()),* };)* }
    };
}

/// The public fields of structs that may get more.
macro_rules! fields {
    ($($name:ty { $($field:ident: $type:ty),* })*) => {
        compiles! { $($(let _: $type = any::<$name>().$field;)*)* }
    };
}

/// The variants of enums that may get more.
macro_rules! variants {
    ($($name:path { $($variant:ident $(($($item:ty),*))? $({ $($field:ident: $type:ty),* })?),* })*) => {
        compiles! { $({
            use $name as Enum;
            $(let _ = Enum::$variant $(($(any::<$item>()),*))? $({ $($field: any::<$type>()),* })?;)*
        })* }
    };
}

/// Variants, and an exhaustive match, which a new variant breaks.
macro_rules! enums {
    ($($name:path { $($variant:ident $(($($item:tt)*))? $({ $($field:tt)* })?),* })*) => {
        variants! { $($name { $($variant $(($($item)*))? $({ $($field)* })?),* })* }
        compiles! { $({
            use $name as Enum;
            match any::<Enum>() { $(Enum::$variant { .. } => {})* }
        })* }
    };
}

macro_rules! constants {
    ($($name:path: $type:ty;)*) => {
        compiles! { $(let _: $type = $name;)* }
    };
}

macro_rules! functions {
    ($($($name:ident)::+ ($($argument:ty),*) $(-> $result:ty)?;)*) => {
        compiles! { $(let _ $(: $result)? = $($name)::+($(any::<$argument>()),*);)* }
    };
}

macro_rules! implements {
    ($([$($traits:tt)*]: $($type:ty),*;)*) => {
        compiles! { $({
            fn implements<T: $($traits)*>() {}
            $(implements::<$type>();)*
        })* }
    };
}

/// Enums of the configuration whose variants are written as words.
macro_rules! words {
    ($($name:ident $variants:tt)*) => { $(
        enums! { $name $variants }
        constants! { $name::ALL: &[$name]; }
        functions! { $name::name($name) -> &'static str; $name::from_name(&str) -> Option<$name>; }
        implements! { [Copy + Debug + Display + Hash + Ord]: $name; }
    )* };
}

/// Protobuf enums, with their numbers.
macro_rules! enumerations {
    ($($name:path { $($variant:ident = $number:literal),* })*) => { $(
        enums! { $name { $($variant),* } }
        compiles! { let _: Option<$name> = <$name>::from_str_name(any::<$name>().as_str_name()); }
        $(const _: () = assert!(<$name>::$variant as i32 == $number);)*
    )* };
}

/// gRPC services: every call of the client, and an implementation of the trait, which a new method
/// breaks.
macro_rules! services {
    ($($client:path, $server:path, $service:path {
        $(type $stream:ident = $item:ty;)*
        $(fn $method:ident($($request:tt)*) -> $response:ty;)*
    })*) => {
        compiles! { $({
            use $client as Client;
            use $server as Server;

            struct Own;
            #[tonic::async_trait]
            impl $service for Own {
                $(type $stream = Streaming<$item>;)*
                $(async fn $method(&self, _: tonic::Request<$($request)*>) -> tonic::Result<tonic::Response<$response>> {
                    any()
                })*
            }
            let _ = Server::new(Own).accept_compressed(any()).send_compressed(any());
            let _ = Server::<Own>::from_arc(any()).max_decoding_message_size(1).max_encoding_message_size(1);
            let _ = Server::with_interceptor(Own, Ok);
            let _: &str = <Server<Own> as tonic::server::NamedService>::NAME;
            let channel = any::<tonic::transport::Channel>;
            let _ = Client::new(channel()).accept_compressed(any()).send_compressed(any());
            let _ = Client::with_origin(channel(), any()).max_decoding_message_size(1).max_encoding_message_size(1);
            let _ = Client::with_interceptor(channel(), Ok);
            $(drop(any::<Client<tonic::transport::Channel>>().$method(sent!($($request)*)));)*
        })* }
    };
}

/// What a client passes for the request that a server receives.
macro_rules! sent {
    (Streaming<$message:ty>) => {
        tokio_stream::empty::<$message>()
    };
    ($message:ty) => {
        any::<$message>()
    };
}
