//! Keeps the static program from loading libraries when it resolves a host name.
//!
//! glibc loads each module that `/etc/nsswitch.conf` names, such as `myhostname` or `resolve`, even into a static program.
//! That program then crashes. Only `files` and `dns` are built into glibc, from version 2.34 on.

/// Ignores the line `hosts` of `/etc/nsswitch.conf`: names are looked up in `/etc/hosts`, and then with DNS. Call it
/// before another thread starts.
#[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
#[allow(unsafe_code)]
pub fn use_built_in_sources() {
    use std::ffi::{c_char, c_int};

    // Declared in `<nss.h>`.
    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
    }
    // SAFETY: both texts end with a zero byte and live as long as the program. glibc only reads them.
    let result = unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
    assert_eq!(result, 0, "glibc knows this database and these sources");
}

/// Does nothing: a program with shared libraries can load the modules, and musl has none.
#[cfg(not(all(target_env = "gnu", target_feature = "crt-static")))]
pub fn use_built_in_sources() {}
