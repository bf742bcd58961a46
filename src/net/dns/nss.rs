//! The fallback to the C library, for NSS sources such as mDNS and LDAP.

use std::ffi::CStr;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};

use nix::libc;
use nix::sys::socket::{SockaddrLike, SockaddrStorage};
use tokio::sync::Semaphore;

/// Bounds the threads that wait for the C library. A call cannot be cancelled, so it may outlive
/// its caller.
static THREADS: Semaphore = Semaphore::const_new(8);

async fn blocking<T: Send + 'static>(
    call: impl FnOnce() -> Option<T> + Send + 'static,
) -> Option<T> {
    let permit = THREADS.acquire().await.ok()?;
    let thread = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        call()
    });
    thread.await.ok()?
}

#[allow(clippy::disallowed_methods, reason = "this is the resolver's fallback")]
pub(super) async fn addresses(host: &str) -> Option<Vec<SocketAddr>> {
    let host = host.to_owned();
    blocking(move || Some((host, 0).to_socket_addrs().ok()?.collect())).await
}

/// Looks up the name of an address. The C library returns only one name.
pub(super) async fn name(ip: IpAddr) -> Option<String> {
    blocking(move || {
        let address = SockaddrStorage::from(SocketAddr::new(ip, 0));
        let mut name = [0u8; libc::NI_MAXHOST as usize];
        // SAFETY: the address and the name buffer are valid for the lengths passed, and no service
        // name is requested.
        let code = unsafe {
            libc::getnameinfo(
                address.as_ptr(),
                address.len(),
                name.as_mut_ptr().cast(),
                name.len() as libc::socklen_t,
                std::ptr::null_mut(),
                0,
                libc::NI_NAMEREQD,
            )
        };
        let name = CStr::from_bytes_until_nul(&name).ok().filter(|_| code == 0)?;
        Some(name.to_string_lossy().into_owned())
    })
    .await
}
