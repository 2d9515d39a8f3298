//! Code that depends on the operating system. The modules `procfs` and `portable` have the same functions.

#[cfg(not(target_os = "linux"))]
mod portable;
#[cfg(target_os = "linux")]
mod procfs;

#[cfg(not(target_os = "linux"))]
pub(crate) use portable::{
    cpu_time_of, cpu_time_with_children_of, file_system_of, loopback_bytes, resident_bytes_of,
    set_running, written_bytes_of,
};
#[cfg(target_os = "linux")]
pub(crate) use procfs::{
    cpu_time_of, cpu_time_with_children_of, file_system_of, loopback_bytes, resident_bytes_of,
    set_running, written_bytes_of,
};
