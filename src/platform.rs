//! The differences between Linux and macOS.

use std::io;

use rustix::time::clock_gettime;

#[cfg(target_os = "linux")]
mod system {
    use rustix::time::ClockId;

    /// Takes a few nanoseconds and lags by at most 4 ms, which is well within the boundary guard.
    pub(super) const WALL_CLOCK: ClockId = ClockId::RealtimeCoarse;
    pub(super) const UPTIME_CLOCK: ClockId = ClockId::Boottime;
    pub(super) const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
    #[cfg(feature = "cluster")]
    pub(super) const HOST_NAME: &str = "/proc/sys/kernel/hostname";
    /// The magic number of tmpfs.
    #[cfg(feature = "pod")]
    pub(super) const MEMORY_FILE_SYSTEM: Option<i128> = Some(0x0102_1994);

    pub(super) fn kernel_value(name: &str) -> std::io::Result<String> {
        std::fs::read_to_string(name)
    }
}

#[cfg(target_os = "macos")]
mod system {
    use rustix::time::ClockId;
    use sysctl::{Ctl, Sysctl};

    pub(super) const WALL_CLOCK: ClockId = ClockId::Realtime;
    /// Unlike on Linux, this clock also runs while the machine sleeps.
    pub(super) const UPTIME_CLOCK: ClockId = ClockId::Monotonic;
    pub(super) const BOOT_ID: &str = "kern.bootsessionuuid";
    #[cfg(feature = "cluster")]
    pub(super) const HOST_NAME: &str = "kern.hostname";
    #[cfg(feature = "pod")]
    pub(super) const MEMORY_FILE_SYSTEM: Option<i128> = None;

    pub(super) fn kernel_value(name: &str) -> std::io::Result<String> {
        Ctl::new(name).and_then(|ctl| ctl.value_string()).map_err(|error| std::io::Error::other(error.to_string()))
    }
}

/// Returns the Unix time in milliseconds, from the cheapest clock that is accurate enough for admission.
#[inline]
pub(crate) fn unix_ms() -> u64 {
    let now = clock_gettime(system::WALL_CLOCK);
    now.tv_sec as u64 * 1_000 + now.tv_nsec as u64 / 1_000_000
}

/// Returns the milliseconds since boot, including the time for which the machine slept.
pub(crate) fn uptime_ms() -> i64 {
    std::time::Duration::try_from(clock_gettime(system::UPTIME_CLOCK)).map_or(0, |uptime| uptime.as_millis() as i64)
}

/// Returns the Unix time in seconds at which the machine booted.
pub(crate) fn boot_time() -> i64 {
    (clock_gettime(system::WALL_CLOCK) - clock_gettime(system::UPTIME_CLOCK)).tv_sec
}

/// Returns the random id that the kernel generates at every boot.
pub(crate) fn boot_id() -> io::Result<u128> {
    let id = system::kernel_value(system::BOOT_ID)
        .and_then(|text| uuid(&text).ok_or_else(|| io::Error::other("does not contain a valid boot id")));
    id.map_err(|error| io::Error::other(format!("{}: {error}", system::BOOT_ID)))
}

#[cfg(feature = "cluster")]
pub(crate) fn host_name() -> Option<String> {
    Some(trimmed(&system::kernel_value(system::HOST_NAME).ok()?).to_owned()).filter(|name| !name.is_empty())
}

/// Returns whether a directory is in memory, or will be once it has been created.
#[cfg(feature = "pod")]
pub(crate) fn is_in_memory(folder: &std::path::Path) -> bool {
    let Ok(folder) = std::path::absolute(folder) else { return false };
    let file_system = folder.ancestors().find_map(|existing| rustix::fs::statfs(existing).ok());
    file_system.is_some_and(|found| Some(found.f_type.into()) == system::MEMORY_FILE_SYSTEM)
}

fn uuid(text: &str) -> Option<u128> {
    let digits = trimmed(text).replace('-', "");
    if digits.len() == 32 { u128::from_str_radix(&digits, 16).ok() } else { None }
}

fn trimmed(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || c == '\0')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boot_ids_of_both_systems_are_read() {
        let id = Some(0x0a1b_2c3d_4e5f_6071_8293_a4b5_c6d7_e8f9);
        assert_eq!(uuid("0a1b2c3d-4e5f-6071-8293-a4b5c6d7e8f9\n"), id);
        assert_eq!(uuid("0A1B2C3D-4E5F-6071-8293-A4B5C6D7E8F9\0"), id);
        assert_eq!(uuid("0a1b2c3d"), None);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn boot_time_is_the_one_that_the_kernel_reports() {
        let stat = std::fs::read_to_string("/proc/stat").unwrap();
        let reported: i64 = stat.lines().find_map(|line| line.strip_prefix("btime ")?.parse().ok()).unwrap();
        assert!(boot_time().abs_diff(reported) < 60);
    }
}
