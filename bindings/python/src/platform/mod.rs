//! The differences between Linux and macOS: local sockets and information about processes.
//!
//! Linux keeps its own implementation, because workers of every version must meet at the same socket, and because a
//! container may have neither a writable directory nor `ps`. The tests run both on Linux.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(any(test, not(target_os = "linux")))]
mod portable;

#[cfg(target_os = "linux")]
pub(crate) use self::linux::{connect, listen, process};
#[cfg(not(target_os = "linux"))]
pub(crate) use self::portable::{connect, listen, process};

/// A running process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Process {
    pub(crate) pid: u32,
    pub(crate) parent: u32,
    /// The start time, in any format. It distinguishes processes that got the same id.
    pub(crate) started: String,
    /// Whether it was forked and has not called `exec`.
    pub(crate) is_fork: bool,
}

#[cfg(test)]
mod tests {
    macro_rules! behaviour {
        ($system:ident) => {
            mod $system {
                use std::io::{ErrorKind, Read, Write};
                use std::process::{Command, Stdio};

                use crate::platform::$system::{connect, listen, process};

                #[test]
                fn a_name_has_one_listener() {
                    let name = format!("quotum-test-{}", std::process::id());
                    assert!(connect(&name).is_err());
                    let (listener, claim) = listen(&name).unwrap();
                    assert_eq!(listen(&name).map(drop).unwrap_err().kind(), ErrorKind::AddrInUse);
                    connect(&name).unwrap().write_all(b"?").unwrap();
                    let mut received = [0];
                    listener.accept().unwrap().0.read_exact(&mut received).unwrap();
                    assert_eq!(&received, b"?");
                    drop((listener, claim));
                    // A process that another test starts holds a copy of the socket until it calls `exec`.
                    assert!((0..1_000_000).any(|_| listen(&name).is_ok()));
                }

                #[test]
                fn processes_have_a_parent_and_forks_are_recognised() {
                    let mut command = Command::new("sh");
                    command.args(["-c", "exec 3<&0; (read line <&3) >&- & echo $!; exec >&-; wait"]);
                    let mut shell = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
                    let fork = std::io::read_to_string(shell.stdout.take().unwrap()).unwrap().trim().parse().unwrap();
                    let [of_shell, of_fork] = [shell.id(), fork].map(|pid| process(pid).unwrap());
                    assert_eq!((of_shell.parent, of_shell.is_fork), (std::process::id(), false));
                    assert_eq!((of_fork.parent, of_fork.is_fork), (shell.id(), true));
                    assert_eq!(process(shell.id()), Some(of_shell));
                    shell.wait().unwrap();
                    assert_eq!(process(fork), None);
                }
            }
        };
    }

    #[cfg(target_os = "linux")]
    behaviour!(linux);
    behaviour!(portable);
}
