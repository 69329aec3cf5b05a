//! Gossip frames: UDP datagrams encrypted and authenticated with XChaCha20-Poly1305.
//!
//! This module does no I/O. Time and randomness are passed in.
//!
//! Invariants: nothing in a datagram is trusted until it has been authenticated with a key from the key ring, and no
//! key ever appears in a log or an error.
//!
//! # Layout
//!
//! ```text
//! magic:3 version:1 key_id:4 cluster:8 sender:16 receiver:16 sent_at:8 echo:8 nonce:24
//! | encrypted payload | tag:16
//! ```
//!
//! Everything before the bar is the header, which is authenticated but not encrypted. Integers are big-endian. A
//! receiver of zero means any replica at that address. `echo` is the send time of the latest frame received from the
//! receiver, or zero if there was none.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use chacha20poly1305::aead::AeadInOut;
use chacha20poly1305::{KeyInit, Tag, XChaCha20Poly1305, XNonce};

use crate::ledger::{Contact, EPSILON, LimitId, ReplicaId, Timestamp};

/// The version in the header of every frame that is sent. New messages are additions, which need no new version
/// (docs/decisions/0016).
pub const WIRE_VERSION: u8 = 3;

/// The versions that are accepted. Pods of 0.8.0 send version 1 to a new peer, and in every frame of chitchat.
const ACCEPTED_VERSIONS: RangeInclusive<u8> = 1..=WIRE_VERSION;

/// Maximum datagram size in bytes. It fits through overlay networks and tunnels without IP fragmentation, because they
/// tend to lose IP fragments.
pub const MAX_DATAGRAM: usize = 1_200;

/// Size in bytes of a frame's header and authentication tag.
pub const OVERHEAD: usize = HEADER + TAG;

/// Maximum payload size in bytes.
pub const MAX_PAYLOAD: usize = MAX_DATAGRAM - OVERHEAD;

/// Maximum difference between a frame's send time and our clock, in either direction. It allows for two clocks that are
/// each off by [`EPSILON`], plus 10 s of network delay. An older frame could be a replay.
pub const MAX_AGE: Duration = Duration::from_secs(2 * EPSILON.as_secs() + 10);

/// Maximum number of keys in a key ring. A rotation needs two.
pub const MAX_KEYS: usize = 16;

/// An encryption nonce. It must never be reused with the same key, which 24 random bytes ensure.
pub type Nonce = [u8; 24];

/// The gossip keys of a cluster. Frames are encrypted with the first key, and accepted with any of them.
#[derive(Clone)]
pub struct KeyRing {
    keys: Vec<(KeyId, XChaCha20Poly1305)>,
}

impl KeyRing {
    /// Returns the key ring for a cluster without a key. Suitable only for loopback.
    ///
    /// Frames are encrypted with a well-known all-zero key. This keeps the layout the same and detects corruption, but
    /// provides no security.
    pub fn unkeyed() -> Self {
        Self { keys: vec![(KeyId::NONE, XChaCha20Poly1305::new(&[0; 32].into()))] }
    }

    /// Parses a key file, which has one key of 64 hex digits per line. Empty lines and lines that start with `#` are
    /// skipped.
    ///
    /// To rotate: add the new key as the last line on every pod, then move it to the front on every pod, then remove
    /// the old one. Running pods apply each step with [`Cluster::rekey`](super::Cluster::rekey).
    ///
    /// # Errors
    /// The error gives the line number and the problem, but never the line's content.
    pub fn parse(text: &str) -> Result<Self, KeyFileError> {
        let mut keys: Vec<([u8; 32], usize)> = Vec::new();
        for (index, line) in text.lines().enumerate() {
            let line = line.trim();
            let number = index + 1;
            if line.is_empty() || line.starts_with('#') {
                continue;
            }

            let key = parse_key(line).ok_or(KeyFileError::Line { line: number })?;
            if key == [0; 32] {
                return Err(KeyFileError::Zero { line: number });
            }
            if let Some((_, first)) = keys.iter().find(|(other, _)| *other == key) {
                return Err(KeyFileError::Repeated { line: number, first: *first });
            }
            if keys.len() == MAX_KEYS {
                return Err(KeyFileError::TooMany { line: number });
            }

            keys.push((key, number));
        }

        if keys.is_empty() {
            return Err(KeyFileError::Empty);
        }
        Ok(Self { keys: keys.iter().map(|(key, _)| keyed(key)).collect() })
    }

    /// Returns a key ring with one key.
    ///
    /// # Panics
    /// If the key is all zeros, which is reserved for "no key". Use [`KeyRing::parse`] for keys from external input.
    pub fn of(key: [u8; 32]) -> Self {
        assert!(key != [0; 32], "the gossip key must not be all zeros");
        Self { keys: vec![keyed(&key)] }
    }

    /// Returns whether both key rings have the same keys in the same order.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.tags().eq(other.tags())
    }

    fn tags(&self) -> impl Iterator<Item = [u8; 16]> {
        self.keys.iter().map(|(_, cipher)| tag(cipher))
    }

    /// Returns whether frames are encrypted with a secret key.
    pub fn is_keyed(&self) -> bool {
        self.keys.first().is_some_and(|(id, _)| *id != KeyId::NONE)
    }
}

impl fmt::Debug for KeyRing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.keys.iter().map(|(id, _)| id)).finish()
    }
}

/// Why a key file is invalid. None of its keys were used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyFileError {
    /// There is no key in the file.
    #[error("the key file contains no key. Generate one with: openssl rand -hex 32")]
    Empty,
    /// A line is not a key.
    #[error("line {line} of the key file is not 64 hex digits. Generate a key with: openssl rand -hex 32")]
    Line {
        /// The line number, starting at 1.
        line: usize,
    },
    /// A key is all zeros.
    #[error(
        "line {line} of the key file is all zeros, which is not a valid key. Generate one with: openssl rand -hex 32"
    )]
    Zero {
        /// The line number, starting at 1.
        line: usize,
    },
    /// A key is listed twice.
    #[error("line {line} of the key file repeats line {first}. Remove one of them")]
    Repeated {
        /// The line number of the duplicate, starting at 1.
        line: usize,
        /// The line number of the first occurrence.
        first: usize,
    },
    /// There are too many keys.
    #[error(
        "line {line} of the key file exceeds the maximum of {MAX_KEYS} keys. Remove the keys that no pod \
         encrypts with"
    )]
    TooMany {
        /// The line number, starting at 1.
        line: usize,
    },
}

/// Encrypts and decrypts the frames of one replica.
#[derive(Clone, Debug)]
pub struct Frames {
    keys: KeyRing,
    cluster: u64,
    me: ReplicaId,
}

impl Frames {
    /// Creates the frame codec for replica `me` in the named cluster.
    pub fn new(keys: KeyRing, cluster: &str, me: ReplicaId) -> Self {
        // Frames carry a hash of the cluster's name. Any hash that is stable across releases would do, so reuse the one
        // for limit names.
        Self { keys, cluster: LimitId::of(cluster).bits(), me }
    }

    /// Replaces the key ring.
    pub fn rekey(&mut self, keys: KeyRing) {
        self.keys = keys;
    }

    /// Builds an encrypted frame from a payload.
    ///
    /// If `to` is `None`, any replica at the address accepts the frame. Split payloads over [`MAX_PAYLOAD`] first,
    /// because receivers reject oversized frames.
    pub fn seal(
        &self,
        to: Option<ReplicaId>,
        sent_at: Timestamp,
        echo: Option<Timestamp>,
        nonce: Nonce,
        payload: &[u8],
    ) -> Vec<u8> {
        let (key_id, cipher) = &self.keys.keys[0];
        let mut frame = Vec::with_capacity(payload.len() + OVERHEAD);
        frame.extend_from_slice(&MAGIC);
        frame.push(WIRE_VERSION);
        frame.extend_from_slice(&key_id.0);
        frame.extend_from_slice(&self.cluster.to_be_bytes());
        frame.extend_from_slice(&self.me.bits().to_be_bytes());
        frame.extend_from_slice(&to.map_or(0, ReplicaId::bits).to_be_bytes());
        frame.extend_from_slice(&sent_at.unix_ms().to_be_bytes());
        frame.extend_from_slice(&echo.map_or(0, Timestamp::unix_ms).to_be_bytes());
        frame.extend_from_slice(&nonce);
        frame.extend_from_slice(payload);

        let (header, body) = frame.split_at_mut(HEADER);
        let tag = cipher
            .encrypt_inout_detached(&XNonce::from(nonce), header, body.into())
            .expect("the cipher accepts up to 2^38 bytes and a payload is at most 1,200");
        frame.extend_from_slice(&tag);
        frame
    }

    /// Authenticates and decrypts a frame in place.
    ///
    /// # Errors
    /// Returns why the frame must be dropped. Count the reason, but never reply.
    pub fn open<'a>(&self, datagram: &'a mut [u8], now: Timestamp) -> Result<Opened<'a>, Rejected> {
        if datagram.len() > MAX_DATAGRAM {
            return Err(Rejected::TooLong);
        }
        if !datagram.starts_with(&MAGIC) {
            return Err(Rejected::Foreign);
        }

        let Some((header, sealed)) = datagram.split_first_chunk_mut::<HEADER>() else {
            return Err(Rejected::Truncated);
        };
        let fields = Fields::read(header);
        if !ACCEPTED_VERSIONS.contains(&fields.version) {
            return Err(Rejected::Version);
        }

        let Some(length) = sealed.len().checked_sub(TAG) else {
            return Err(Rejected::Truncated);
        };
        let (payload, tag) = sealed.split_at_mut(length);
        self.decrypt(&fields, header, payload, tag)?;
        self.check(&fields, now)?;

        let contact = Contact { from: fields.sender, sent_at: fields.sent_at, echo: fields.echo };
        Ok(Opened { contact, to: fields.receiver, payload })
    }

    fn decrypt(&self, fields: &Fields, header: &[u8], payload: &mut [u8], tag: &[u8]) -> Result<(), Rejected> {
        let tag = Tag::try_from(tag).map_err(|_| Rejected::Truncated)?;

        let mut is_known_key = false;
        // Two keys share an id with probability 2^-32, so try every match. A failed attempt leaves the payload intact,
        // because the tag is verified before decryption.
        for (_, cipher) in self.keys.keys.iter().filter(|(id, _)| *id == fields.key_id) {
            is_known_key = true;
            let nonce = XNonce::from(fields.nonce);
            if cipher.decrypt_inout_detached(&nonce, header, (&mut *payload).into(), &tag).is_ok() {
                return Ok(());
            }
        }

        if is_known_key {
            Err(Rejected::Seal)
        } else if fields.key_id == KeyId::NONE {
            Err(Rejected::Unsealed)
        } else {
            Err(Rejected::Key)
        }
    }

    /// Rejects an authenticated frame that is not meant for this replica, or whose send time is too far from `now`.
    fn check(&self, fields: &Fields, now: Timestamp) -> Result<(), Rejected> {
        if fields.cluster != self.cluster {
            return Err(Rejected::Cluster);
        }
        if fields.sender == self.me {
            return Err(Rejected::Own);
        }
        if fields.receiver.is_some_and(|receiver| receiver != self.me) {
            return Err(Rejected::Receiver);
        }
        if now.since(fields.sent_at) > MAX_AGE {
            return Err(Rejected::Old);
        }
        if fields.sent_at.since(now) > MAX_AGE {
            return Err(Rejected::Early);
        }
        Ok(())
    }
}

/// Returns the header of a rejected frame, if a pod of this cluster sent it at a time too far from `now`.
pub(super) fn untimely(datagram: &[u8], rejected: Rejected, now: Timestamp) -> Option<Contact> {
    // These reasons are checked after authentication.
    let is_authentic = matches!(rejected, Rejected::Receiver | Rejected::Old | Rejected::Early);
    if !is_authentic {
        return None;
    }

    let Fields { sender, sent_at, echo, .. } = Fields::read(datagram.first_chunk()?);
    let clock_difference = now.since(sent_at).max(sent_at.since(now));
    (clock_difference > MAX_AGE).then_some(Contact { from: sender, sent_at, echo })
}

/// An authenticated and decrypted frame.
#[derive(Debug, PartialEq, Eq)]
pub struct Opened<'a> {
    /// The sender, the send time, and the sender's acknowledgement of our latest frame.
    pub contact: Contact,
    /// The intended receiver, or `None` for any replica at this address.
    pub to: Option<ReplicaId>,
    /// The decrypted payload. Empty in a heartbeat.
    pub payload: &'a [u8],
}

/// Why a datagram was dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum Rejected {
    /// It is not a quotum frame.
    #[error("not a quotum gossip frame")]
    Foreign,
    /// It is shorter than the minimum frame size.
    #[error("truncated")]
    Truncated,
    /// It is longer than the maximum frame size.
    #[error("longer than 1,200 bytes")]
    TooLong,
    /// This release does not support its wire version.
    #[error("wire version not supported by this release")]
    Version,
    /// The sender has no gossip key, but this replica has one.
    #[error("sent without a gossip key, but this pod requires one")]
    Unsealed,
    /// It is encrypted with a key that is not in our key ring.
    #[error("encrypted with a gossip key that is not in this pod's key file")]
    Key,
    /// It failed authentication.
    #[error("failed authentication (corrupted or forged)")]
    Seal,
    /// It belongs to another cluster with the same key.
    #[error("sent by a pod with a different cluster name")]
    Cluster,
    /// This replica sent it.
    #[error("sent by this replica")]
    Own,
    /// It is addressed to another replica, usually an earlier process at our address.
    #[error("addressed to another replica, probably an earlier process at this address")]
    Receiver,
    /// It was sent too long ago, or a clock is off.
    #[error("timestamp is more than 14 s old (delayed, replayed, or a clock is wrong)")]
    Old,
    /// It was sent too far in the future: a clock is off.
    #[error("timestamp is more than 14 s in the future (a clock is wrong)")]
    Early,
    /// Its payload could not be decoded, because the sender runs a newer release or has a bug.
    #[error("payload cannot be decoded")]
    Payload,
    /// It is a fragment that is malformed or inconsistent with the others of its message.
    #[error("invalid or inconsistent fragment")]
    Fragment,
}

impl Rejected {
    /// All reasons for which a datagram can be dropped.
    pub const ALL: [Self; 14] = [
        Self::Foreign,
        Self::Truncated,
        Self::TooLong,
        Self::Version,
        Self::Unsealed,
        Self::Key,
        Self::Seal,
        Self::Cluster,
        Self::Own,
        Self::Receiver,
        Self::Old,
        Self::Early,
        Self::Payload,
        Self::Fragment,
    ];

    /// If this rejection suggests that the sender is configured differently, returns an explanation for the operator.
    /// "It" in the text refers to the sender's gossip.
    pub(crate) const fn misconfiguration(self) -> Option<&'static str> {
        Some(match self {
            Self::Version => "it uses a wire version that this release does not support",
            Self::Unsealed => "it is sent without a gossip key",
            Self::Key => "it is encrypted with a gossip key that is not in this pod's key file",
            Self::Seal => "it fails authentication",
            Self::Cluster => "it carries a different cluster name",
            _ => return None,
        })
    }

    /// Returns whether `times` rejections of this kind are expected after a replica restarts at its old address, and so
    /// need no warning.
    pub(crate) const fn follows_a_restart(self, times: u64) -> bool {
        matches!(self, Self::Own | Self::Receiver) && times < 20
    }

    /// Returns the reason's name in `quotum_frames_rejected_total{reason}`.
    pub const fn reason(self) -> &'static str {
        match self {
            Self::Foreign => "foreign",
            Self::Truncated => "truncated",
            Self::TooLong => "too_long",
            Self::Version => "version",
            Self::Unsealed => "unsealed",
            Self::Key => "key",
            Self::Seal => "seal",
            Self::Cluster => "cluster",
            Self::Own => "own",
            Self::Receiver => "receiver",
            Self::Old => "old",
            Self::Early => "early",
            Self::Payload => "payload",
            Self::Fragment => "fragment",
        }
    }
}

/// Returns a key fingerprint: the authentication tag of an empty message under the all-zero nonce. It reveals nothing
/// about the key. A random nonce is all zeros with probability 2^-192.
fn tag(cipher: &XChaCha20Poly1305) -> [u8; 16] {
    let tag = cipher
        .encrypt_inout_detached(&XNonce::from([0; 24]), b"quotum key id", (&mut [][..]).into())
        .expect("the cipher accepts an empty message");
    tag.into()
}

/// Identifies the key that encrypted a frame.
#[derive(Clone, Copy, PartialEq, Eq)]
struct KeyId([u8; 4]);

impl KeyId {
    const NONE: Self = Self([0; 4]);

    fn of(cipher: &XChaCha20Poly1305) -> Self {
        let tag = tag(cipher);
        match [tag[0], tag[1], tag[2], tag[3]] {
            [0, 0, 0, 0] => Self([0, 0, 0, 1]), // Zero means "no key".
            bytes => Self(bytes),
        }
    }
}

impl fmt::Debug for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "key-{:08x}", u32::from_be_bytes(self.0))
    }
}

/// The parsed frame header, not yet authenticated.
struct Fields {
    version: u8,
    key_id: KeyId,
    cluster: u64,
    sender: ReplicaId,
    receiver: Option<ReplicaId>,
    sent_at: Timestamp,
    echo: Option<Timestamp>,
    nonce: Nonce,
}

impl Fields {
    fn read(header: &[u8; HEADER]) -> Self {
        let mut rest = &header[..];
        let [_, _, _, version] = take(&mut rest);
        let key_id = KeyId(take(&mut rest));
        let cluster = u64::from_be_bytes(take(&mut rest));
        let sender = ReplicaId::from_bits(u128::from_be_bytes(take(&mut rest)));
        let receiver = u128::from_be_bytes(take(&mut rest));
        let sent_at = Timestamp::from_unix_ms(u64::from_be_bytes(take(&mut rest)));
        let echo = u64::from_be_bytes(take(&mut rest));
        Self {
            version,
            key_id,
            cluster,
            sender,
            receiver: (receiver != 0).then(|| ReplicaId::from_bits(receiver)),
            sent_at,
            echo: (echo != 0).then(|| Timestamp::from_unix_ms(echo)),
            nonce: take(&mut rest),
        }
    }
}

fn take<const N: usize>(rest: &mut &[u8]) -> [u8; N] {
    let (taken, left) = rest.split_first_chunk::<N>().expect("the header is long enough for its fields");
    *rest = left;
    *taken
}

fn keyed(key: &[u8; 32]) -> (KeyId, XChaCha20Poly1305) {
    let cipher = XChaCha20Poly1305::new(&(*key).into());
    (KeyId::of(&cipher), cipher)
}

fn parse_key(line: &str) -> Option<[u8; 32]> {
    let digits = line.as_bytes();
    if digits.len() != 64 {
        return None;
    }
    let mut key = [0; 32];
    for (byte, pair) in key.iter_mut().zip(digits.chunks_exact(2)) {
        let high = char::from(pair[0]).to_digit(16)?;
        let low = char::from(pair[1]).to_digit(16)?;
        *byte = (high * 16 + low) as u8;
    }
    Some(key)
}

const MAGIC: [u8; 3] = *b"qtm";
const TAG: usize = 16;
const HEADER: usize = 3 + 1 + 4 + 8 + 16 + 16 + 8 + 8 + 24;

#[cfg(test)]
mod tests;
