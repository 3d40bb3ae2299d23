//! Runs `nft`, and notices when another process changes the table.
//!
//! Between its transactions, the agent receives the kernel's notifications, which name the changed
//! table. It does not listen during its own transaction, whose notifications would overflow the
//! socket. The generation of the ruleset counts all transactions, and tells whether another one ran
//! in that time.

use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::os::fd::OwnedFd;
use std::process::ExitStatus;
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::{self, RecvFlags, SendFlags};
use tokio::process::Command;
use tokio::time::timeout;

use super::counters::{self, Count};
use super::netlink::{FAMILY_INET, FLAG_REQUEST, HEADER_BYTES, SUBSYSTEM_NFTABLES};

/// `nft` has 60 s. It loads 100,000 elements in about one.
const NFT_TIMEOUT: Duration = Duration::from_secs(60);
/// A datagram of notifications has at most 64 KiB.
const DATAGRAM_BYTES_MAX: usize = 64 << 10;
/// One look reads at most 4,096 datagrams. More count as a change.
const DATAGRAMS_MAX: usize = 4096;
/// The end of the error that `nft` prints for a transaction above the socket's buffer.
const TOO_LARGE: &str = "Message too long";

// The numbers are those of `linux/netfilter/nf_tables.h`.
const NEW_GENERATION: u16 = (SUBSYSTEM_NFTABLES << 8) | 15;
const GET_GENERATION: u16 = (SUBSYSTEM_NFTABLES << 8) | 16;

/// The reason why a script has failed.
#[derive(Debug, thiserror::Error)]
pub(in crate::outputs) enum NftError {
    /// The transaction exceeds the socket's buffer, which `nft` cannot enlarge in a user namespace.
    #[error("nft: {0}")]
    TooLarge(String),
    /// `nft` has printed another error.
    #[error("nft: {0}")]
    Refused(String),
    /// `nft` has failed without a message.
    #[error("nft ended with {0}")]
    Exit(ExitStatus),
    #[error("cannot run nft: {0}")]
    Run(#[source] io::Error),
    #[error("the kernel has no nftables; load its module nf_tables, or use another kernel")]
    Unsupported,
    /// The socket for the kernel's notifications cannot be opened.
    #[error(transparent)]
    Monitor(io::Error),
    /// A dry run cannot write to standard output.
    #[error(transparent)]
    Print(io::Error),
}

/// The receiver of scripts.
pub(in crate::outputs) trait Kernel {
    /// Runs a script as one transaction.
    async fn commit(&mut self, script: &str) -> Result<(), NftError>;
    /// Tries a script without effect.
    async fn check(&mut self, script: &str) -> Result<(), NftError>;
    /// Returns whether another process may have changed the table since the last call.
    fn take_external_change(&mut self) -> bool;
    /// Returns the counters of the table, or `None` if the kernel lacks them.
    fn counters(&self) -> Option<[Count; 2]>;
}

/// The kernel of this host, or standard output.
pub(in crate::outputs) enum Nft {
    DryRun,
    /// The monitor is missing during a transaction, and if it could not be opened again.
    Real(Option<Monitor>),
}

impl Nft {
    /// Fails if `nft` is missing, or if the process may not change the firewall.
    ///
    /// A kernel without nftables fails each update instead. The agent then still enrols, and the
    /// cluster's status shows why this host enforces nothing.
    pub async fn open() -> Result<Self, NftError> {
        let monitor = match Monitor::open() {
            Err(NftError::Unsupported) => return Ok(Self::Real(None)),
            opened => opened?,
        };
        run(&["-c", "-f", "-"], "add table inet cybermesh\n").await?;
        Ok(Self::Real(Some(monitor)))
    }

    /// Names a kernel without nftables, for which `nft` itself only prints an errno.
    fn check_support(&self) -> Result<(), NftError> {
        match self {
            Self::Real(None) if matches!(Monitor::open(), Err(NftError::Unsupported)) => {
                Err(NftError::Unsupported)
            }
            _ => Ok(()),
        }
    }
}

impl Kernel for Nft {
    async fn commit(&mut self, script: &str) -> Result<(), NftError> {
        self.check_support()?;
        let Self::Real(monitor) = self else {
            return io::stdout()
                .write_all(script.as_bytes())
                .map_err(NftError::Print);
        };
        let before = monitor.take().map(|mut monitor| {
            monitor.receive();
            monitor.seen
        });
        let result = run(&["-f", "-"], script).await;
        let seen = &mut monitor.insert(Monitor::open()?).seen;
        seen.is_changed |= before.is_some_and(|before| before.is_disturbed(seen, result.is_ok()));
        result
    }

    async fn check(&mut self, script: &str) -> Result<(), NftError> {
        self.check_support()?;
        run(&["-c", "-f", "-"], script).await
    }

    fn counters(&self) -> Option<[Count; 2]> {
        match self {
            Self::DryRun => None,
            Self::Real(_) => counters::read(),
        }
    }

    fn take_external_change(&mut self) -> bool {
        match self {
            Self::DryRun => false,
            Self::Real(None) => true,
            Self::Real(Some(monitor)) => {
                monitor.receive();
                std::mem::take(&mut monitor.seen.is_changed)
            }
        }
    }
}

async fn run(arguments: &[&str], script: &str) -> Result<(), NftError> {
    let output = async {
        // From a pipe, `nft` would commit the first part of the script if the agent died while
        // writing.
        let mut input = File::from(rustix::fs::memfd_create(
            "script",
            rustix::fs::MemfdFlags::CLOEXEC,
        )?);
        input.write_all(script.as_bytes())?;
        input.rewind()?;

        let mut nft = Command::new("nft");
        // `TOO_LARGE` is recognised by its text.
        nft.args(arguments)
            .env("LC_ALL", "C")
            .stdin(input)
            .kill_on_drop(true);
        timeout(NFT_TIMEOUT, nft.output()).await?
    };

    let output = output.await.map_err(NftError::Run)?;
    if output.status.success() {
        return Ok(());
    }

    let errors = String::from_utf8_lossy(&output.stderr);
    let Some(line) = errors.lines().next() else {
        return Err(NftError::Exit(output.status));
    };
    let cause = line
        .split_once("Error: ")
        .map_or(line, |(_, cause)| cause)
        .to_owned();
    if cause.ends_with(TOO_LARGE) {
        Err(NftError::TooLarge(cause))
    } else {
        Err(NftError::Refused(cause))
    }
}

fn subscribe() -> Result<OwnedFd, Errno> {
    use rustix::net::netlink::{NETFILTER, SocketAddrNetlink};
    use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

    /// The socket holds 4 MiB of notifications. An overflow counts as a change.
    const SOCKET_BYTES: usize = 4 << 20;
    const GROUP_NFTABLES: u32 = 1 << 6;

    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = net::socket_with(
        AddressFamily::NETLINK,
        SocketType::RAW,
        flags,
        Some(NETFILTER),
    )?;
    sockopt::set_socket_recv_buffer_size_force(&socket, SOCKET_BYTES)
        .or_else(|_| sockopt::set_socket_recv_buffer_size(&socket, SOCKET_BYTES))?;
    net::bind(&socket, &SocketAddrNetlink::new(0, GROUP_NFTABLES))?;
    Ok(socket)
}

/// A subscription to the changes of the ruleset.
pub(in crate::outputs) struct Monitor {
    socket: OwnedFd,
    seen: Seen,
}

/// What the notifications have said.
#[derive(Default, PartialEq, Eq, Debug)]
struct Seen {
    generation: Option<u32>,
    is_changed: bool,
}

impl Monitor {
    fn open() -> Result<Self, NftError> {
        let failed = |errno| match errno {
            Errno::PROTONOSUPPORT => NftError::Unsupported,
            _ => NftError::Monitor(errno.into()),
        };
        let socket = subscribe().map_err(failed)?;
        let length = u32::from(HEADER_BYTES).to_ne_bytes();
        let request = [
            &length[..],
            &GET_GENERATION.to_ne_bytes(),
            &FLAG_REQUEST.to_ne_bytes(),
            &[0; 12],
        ];
        // The kernel has answered when the call returns.
        net::send(&socket, &request.concat(), SendFlags::empty()).map_err(failed)?;
        let mut monitor = Self {
            socket,
            seen: Seen::default(),
        };
        monitor.receive();
        if monitor.seen.generation.is_none() {
            return Err(NftError::Unsupported);
        }
        Ok(monitor)
    }

    fn receive(&mut self) {
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        for _ in 0..DATAGRAMS_MAX {
            match net::recv(&self.socket, &mut buffer[..], RecvFlags::empty()) {
                Ok((length, _)) => {
                    self.seen.is_changed |= self.seen.read(&buffer[..length]).is_none()
                }
                Err(Errno::AGAIN) => return,
                Err(_) => self.seen.is_changed = true,
            }
        }
        self.seen.is_changed = true;
    }
}

impl Seen {
    /// Reads the messages of one datagram. Returns `None` if one is malformed.
    fn read(&mut self, mut datagram: &[u8]) -> Option<()> {
        while !datagram.is_empty() {
            let length = usize::try_from(u32::from_ne_bytes(*datagram.first_chunk()?)).ok()?;
            let (header, attributes) = datagram
                .get(..length)?
                .split_at_checked(HEADER_BYTES.into())?;
            // The first attribute is the generation, or else the name of the table.
            let first =
                attributes.get(4..usize::from(u16::from_ne_bytes(*attributes.first_chunk()?)))?;
            if u16::from_ne_bytes([header[4], header[5]]) == NEW_GENERATION {
                self.generation = Some(u32::from_be_bytes(*first.first_chunk()?));
            } else if header[16] == FAMILY_INET && first == b"cybermesh\0" {
                self.is_changed = true;
            }
            datagram = datagram.get(length.next_multiple_of(4)..).unwrap_or(&[]);
        }
        Some(())
    }

    /// Returns whether anything but the agent's own transaction may have changed the table until
    /// `after`.
    fn is_disturbed(&self, after: &Self, has_committed: bool) -> bool {
        let transactions = self
            .generation
            .zip(after.generation)
            .map(|(before, after)| after.wrapping_sub(before));
        self.is_changed || transactions.is_none_or(|count| count > u32::from(has_committed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELETE_ELEMENT: u16 = (SUBSYSTEM_NFTABLES << 8) | 14;

    fn message(kind: u16, first: &[u8]) -> Vec<u8> {
        let size = 4 + u16::try_from(first.len()).unwrap();
        let length = 20 + u32::from(size).next_multiple_of(4);
        let header = [
            &length.to_ne_bytes()[..],
            &kind.to_ne_bytes(),
            &[0; 10],
            &[FAMILY_INET, 0, 0, 0],
        ]
        .concat();
        let mut message = [
            &header[..],
            &size.to_ne_bytes(),
            &1_u16.to_ne_bytes(),
            first,
        ]
        .concat();
        message.resize(length.try_into().unwrap(), 0);
        message
    }

    #[test]
    fn only_a_notification_about_the_own_table_is_a_change() {
        for (table, is_changed) in [("cybermesh\0", true), ("cybermesh2\0", false)] {
            let datagram = [
                message(DELETE_ELEMENT, table.as_bytes()),
                message(NEW_GENERATION, &[0, 0, 1, 2]),
            ];
            let mut seen = Seen::default();
            seen.read(&datagram.concat()).unwrap();
            assert_eq!(
                seen,
                Seen {
                    generation: Some(258),
                    is_changed
                }
            );
        }
        assert_eq!(Seen::default().read(&[0; 24]), None);
    }

    #[test]
    fn own_transaction_is_no_change_but_one_more_is() {
        let at = |generation| Seen {
            generation: Some(generation),
            is_changed: false,
        };
        assert!(!at(7).is_disturbed(&at(8), true));
        assert!(at(7).is_disturbed(&at(9), true));
        assert!(at(7).is_disturbed(&at(8), false));
    }
}
