//! Code that depends on the operating system. [`macula_core::os`] has that for file permissions and folders.
//!
//! The modules `unix` and `windows` have the same functions, and so have `procfs` and `portable`.

#[cfg(not(target_os = "linux"))]
mod portable;
#[cfg(target_os = "linux")]
mod procfs;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

pub(crate) use macula_terminal::os::process;
#[cfg(not(target_os = "linux"))]
pub(crate) use portable::{kernel, receive_buffer_len_max};
#[cfg(target_os = "linux")]
pub(crate) use procfs::{kernel, receive_buffer_len_max};
#[cfg(unix)]
pub(crate) use unix::terminal;
#[cfg(windows)]
pub(crate) use windows::terminal;

/// Keys that end the input at a terminal.
pub(crate) const END_OF_INPUT: &str = if cfg!(windows) { "Ctrl-Z and Enter" } else { "Ctrl-D" };

/// Returns true if no file can have this name, because it means a device in every folder.
pub(crate) fn is_device_name(name: &str) -> bool {
    cfg!(windows) && is_windows_device(name)
}

fn is_windows_device(name: &str) -> bool {
    match name.to_ascii_lowercase().as_bytes() {
        b"aux" | b"con" | b"nul" | b"prn" => true,
        [port @ .., b'1'..=b'9'] => port == b"com" || port == b"lpt",
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::{is_device_name, is_windows_device};

    #[test]
    fn names_of_devices_are_reserved_only_on_windows() {
        for name in ["aux", "CON", "Nul", "prn", "com1", "LPT9"] {
            assert!(is_windows_device(name), "{name}");
            assert_eq!(is_device_name(name), cfg!(windows), "{name}");
        }
        for name in ["com", "com10", "console", "web1"] {
            assert!(!is_windows_device(name), "{name}");
        }
    }
}
