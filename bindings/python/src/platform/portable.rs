//! Socket files with a lock, and `ps`.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::process::Command;

use super::Process;
use crate::private_dir;

const SOCKET: &str = "socket";

/// The right to a socket's name: a lock on its directory, which the kernel releases however the process exits.
#[derive(Debug)]
pub(crate) struct NameClaim {
    path: PathBuf,
    _lock: File,
}

impl Drop for NameClaim {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.path);
    }
}

/// `TMPDIR` is not used, because it can differ between workers, and a socket's path has at most 103 bytes.
fn directory(name: &str) -> PathBuf {
    PathBuf::from("/tmp").join(name)
}

/// Listens under a name until the claim is dropped. Fails with `AddrInUse` while another listener has it.
pub(crate) fn listen(name: &str) -> io::Result<(UnixListener, NameClaim)> {
    let path = directory(name);
    let in_use = || io::Error::from(io::ErrorKind::AddrInUse);

    let lock = match private_dir::create(&path) {
        // The previous listener may be removing the directory.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(in_use()),
        created => created?,
    };
    match lock.try_lock() {
        Ok(()) if private_dir::is_at(&lock, &path) => {}
        Ok(()) | Err(TryLockError::WouldBlock) => return Err(in_use()),
        Err(TryLockError::Error(error)) => return Err(error),
    }

    // A listener that was killed has left its socket file.
    let _ = fs::remove_file(path.join(SOCKET));
    Ok((UnixListener::bind(path.join(SOCKET))?, NameClaim { path, _lock: lock }))
}

pub(crate) fn connect(name: &str) -> io::Result<UnixStream> {
    UnixStream::connect(directory(name).join(SOCKET))
}

pub(crate) fn process(pid: u32) -> Option<Process> {
    let arguments = ["-o", "ppid=", "-o", "flags=", "-o", "lstart=", "-p", &pid.to_string()];
    let output = Command::new("/bin/ps").args(arguments).env_clear().env("TZ", "UTC").output().ok()?;

    let mut fields = str::from_utf8(&output.stdout).ok()?.split_whitespace();
    let parent = fields.next()?.parse().ok()?;
    let flags = u64::from_str_radix(fields.next()?, 16).ok()?;
    // By ps(1), macOS marks a process that has called `exec` (P_EXEC), and Linux one that has not.
    let is_fork = if cfg!(target_os = "macos") { flags & 0x4000 == 0 } else { flags & 1 != 0 };
    Some(Process { pid, parent, started: Vec::from_iter(fields).join(" "), is_fork })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_socket_file_of_a_killed_listener_is_replaced() {
        let name = format!("quotum-killed-{}", std::process::id());
        private_dir::create(&directory(&name)).unwrap();
        UnixListener::bind(directory(&name).join(SOCKET)).unwrap();
        let listening = listen(&name).unwrap();
        connect(&name).unwrap();
        drop(listening);
        assert!(!directory(&name).exists());
    }
}
