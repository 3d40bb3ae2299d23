//! How a connection passes the gate: TLS, then the hello, within one limit of time.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use cybermesh_keys::Signer;
use cybermesh_proto::wire::Fixed;
use cybermesh_proto::{ChainId, Code};
use futures::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use libp2p::PeerId;
use libp2p::core::UpgradeInfo;
use libp2p::core::upgrade::{InboundConnectionUpgrade, OutboundConnectionUpgrade};
use libp2p::tls::{self, TlsStream};
use tokio::time::timeout;

use super::hello::{Claim, GREETING, SIGNATURE_MAX, Side, greeted, greeting};
use super::{Guests, Invitation, KeyExchange};
use crate::metrics::Metrics;
use crate::peer::network_key;
use crate::{LinkError, NetError};

/// 8 s for TLS and hello: three round trips around the world on a loaded machine, many times over.
const PASS_MAX: Duration = Duration::from_secs(8);

/// Names TLS and hello together, so that whoever speaks only one of them is turned away at the first word.
const PROTOCOL: &str = "/cybermesh/gate/1";

/// What the gate knows.
pub(crate) struct Door {
    pub chain: ChainId,
    pub network_key: Fixed<32>,
    pub signer: Arc<dyn Signer>,
    pub guests: Arc<Guests>,
    pub require_post_quantum: bool,
    pub metrics: Metrics,
}

/// The gate, as libp2p applies it to each connection.
#[derive(Clone)]
pub(crate) struct Gate {
    tls: tls::Config,
    door: Arc<Door>,
}

/// Why a connection did not pass.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NotPassed {
    #[error("TLS: {0}")]
    Tls(#[from] tls::UpgradeError),
    #[error("the connection broke: {0}")]
    Broken(#[from] io::Error),
    #[error("no hello within {} s", PASS_MAX.as_secs())]
    Slow,
    #[error("refused: {0}")]
    Refused(Code),
    #[error("refused by the peer: {0}")]
    RefusedByPeer(Code),
}

impl NotPassed {
    /// The reason as a metric's label.
    fn reason(&self) -> &'static str {
        match self {
            Self::Tls(_) => "tls",
            Self::Broken(_) => "broken",
            Self::Slow => "slow",
            Self::Refused(code) | Self::RefusedByPeer(code) => code.name(),
        }
    }

    fn trouble(&self) -> LinkError {
        match self {
            Self::Tls(_) | Self::Broken(_) | Self::Slow => LinkError::Unreachable,
            Self::Refused(code) => LinkError::Refused(*code),
            Self::RefusedByPeer(code) => LinkError::RefusedByPeer(*code),
        }
    }
}

impl Gate {
    pub(crate) fn new(identity: &libp2p::identity::Keypair, door: Arc<Door>) -> Result<Self, NetError> {
        let refused =
            |error: tls::certificate::GenError| NetError::Part { part: "TLS", reason: error.to_string() };
        Ok(Self { tls: tls::Config::new(identity).map_err(refused)?, door })
    }

    pub(crate) fn metrics(&self) -> Metrics {
        self.door.metrics.clone()
    }

    async fn pass<C, H>(self, side: Side, handshake: H) -> Result<(PeerId, TlsStream<C>), NotPassed>
    where
        C: AsyncRead + AsyncWrite + Unpin,
        H: Future<Output = Result<(PeerId, TlsStream<C>), tls::UpgradeError>>,
    {
        let mut known = None;
        let whole = async {
            let (peer, mut stream) = handshake.await?;
            known = Some(peer);
            self.door.greet(&mut stream, peer, side).await?;
            self.door.guests.passed(peer, KeyExchange::of(stream.get_ref().1));
            Ok((peer, stream))
        };
        let outcome = timeout(PASS_MAX, whole).await.unwrap_or(Err(NotPassed::Slow));
        if let Err(error) = &outcome {
            let by = if matches!(error, NotPassed::RefusedByPeer(_)) { "peer" } else { "us" };
            self.door.metrics.refused(error.reason(), by);
            let on_a_list = known.is_some_and(|peer| self.door.guests.failed(peer, error.trouble()));
            let peer = known.map(tracing::field::display);
            // Strangers fill no log; they are counted.
            if on_a_list {
                tracing::info!(event = "link_refused", peer, %error);
            } else {
                tracing::debug!(event = "link_refused", peer, %error);
            }
        }
        outcome
    }
}

impl Door {
    /// The three turns of the hello.
    async fn greet<C>(&self, stream: &mut TlsStream<C>, peer: PeerId, side: Side) -> Result<(), NotPassed>
    where
        C: AsyncRead + AsyncWrite + Unpin,
    {
        let (key_exchange, channel) = (KeyExchange::of(stream.get_ref().1), channel(stream)?);
        say(stream, &greeting(self.chain)).await?;
        let mut bytes = [0; GREETING];
        stream.read_exact(&mut bytes).await?;

        let judged = self.judge(peer, greeted(&bytes), key_exchange);
        let (own, other) = match &judged {
            Ok((_, key)) => {
                let (chain, here, there) = (self.chain, self.network_key, *key);
                let own = Claim { side, chain, signer: here, checker: there, channel };
                let other = Claim { side: side.other(), chain, signer: there, checker: here, channel };
                (proof(0, &self.signed(own).await), Some(other))
            }
            Err(code) => (proof(code.number(), &[]), None),
        };
        say(stream, &own).await?;
        // Heard to the end also from whoever is refused: closed before, the connection could swallow the reason.
        let heard = hear_proof(stream).await;
        let (invitation, _) = judged.map_err(NotPassed::Refused)?;
        let (code, signature) = heard?;
        refused_by_peer(code)?;

        let verdict = match (&invitation, other) {
            (Invitation::Member(member), Some(claim)) => claim.holds(member, &signature),
            (Invitation::Observer, _) => Ok(()),
            (Invitation::Member(_), None) => Err(Code::PeerHello),
        };
        say(stream, &verdict.err().map_or(0, Code::number).to_be_bytes()).await?;
        let code = hear_number(stream).await?;
        verdict.map_err(NotPassed::Refused)?;
        refused_by_peer(code)
    }

    /// What is known before any signature: whoever fails here costs none.
    fn judge(
        &self,
        peer: PeerId,
        chain: Option<ChainId>,
        key_exchange: KeyExchange,
    ) -> Result<(Invitation, Fixed<32>), Code> {
        let chain = chain.ok_or(Code::PeerHello)?;
        if self.require_post_quantum && !key_exchange.is_post_quantum() {
            return Err(Code::PeerClassical);
        }
        if chain != self.chain {
            return Err(Code::ChainOther);
        }
        let key = network_key(&peer).ok_or(Code::PeerStranger)?;
        Ok((self.guests.invited(&peer)?, key))
    }

    /// Signs on a thread for what may block: the key can lie in a token or far away.
    async fn signed(&self, claim: Claim) -> Vec<u8> {
        let signer = self.signer.clone();
        tokio::task::spawn_blocking(move || claim.sign(signer.as_ref())).await.unwrap_or_default()
    }
}

/// What only the two ends of a TLS connection know (RFC 9266).
fn channel<C>(stream: &TlsStream<C>) -> io::Result<[u8; 32]> {
    const LABEL: &[u8] = b"EXPORTER-Channel-Binding";
    let exported = match stream {
        TlsStream::Client(stream) => stream.get_ref().1.export_keying_material([0; 32], LABEL, Some(&[])),
        TlsStream::Server(stream) => stream.get_ref().1.export_keying_material([0; 32], LABEL, Some(&[])),
    };
    exported.map_err(io::Error::other)
}

fn proof(code: u16, signature: &[u8]) -> Vec<u8> {
    let length = u16::try_from(signature.len()).unwrap_or_default();
    [&code.to_be_bytes(), &length.to_be_bytes(), signature].concat()
}

/// 0 goes on; a code that this version does not know is a refusal all the same.
fn refused_by_peer(code: u16) -> Result<(), NotPassed> {
    if code == 0 {
        return Ok(());
    }
    Err(NotPassed::RefusedByPeer(Code::from_number(code).unwrap_or(Code::PeerHello)))
}

async fn say<S: AsyncWrite + Unpin>(stream: &mut S, bytes: &[u8]) -> io::Result<()> {
    stream.write_all(bytes).await?;
    stream.flush().await
}

async fn hear_number<S: AsyncRead + Unpin>(stream: &mut S) -> io::Result<u16> {
    let mut bytes = [0; 2];
    stream.read_exact(&mut bytes).await?;
    Ok(u16::from_be_bytes(bytes))
}

async fn hear_proof<S: AsyncRead + Unpin>(stream: &mut S) -> Result<(u16, Vec<u8>), NotPassed> {
    let code = hear_number(stream).await?;
    let length = usize::from(hear_number(stream).await?);
    if length > SIGNATURE_MAX {
        return Err(NotPassed::Refused(Code::PeerHello));
    }
    let mut signature = vec![0; length];
    stream.read_exact(&mut signature).await?;
    Ok((code, signature))
}

impl UpgradeInfo for Gate {
    type Info = &'static str;
    type InfoIter = std::iter::Once<Self::Info>;

    fn protocol_info(&self) -> Self::InfoIter {
        std::iter::once(PROTOCOL)
    }
}

type Passing<C> = Pin<Box<dyn Future<Output = Result<(PeerId, TlsStream<C>), NotPassed>> + Send>>;

impl<C> InboundConnectionUpgrade<C> for Gate
where
    C: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    type Output = (PeerId, TlsStream<C>);
    type Error = NotPassed;
    type Future = Passing<C>;

    fn upgrade_inbound(self, socket: C, info: Self::Info) -> Self::Future {
        let handshake = self.tls.clone().upgrade_inbound(socket, info);
        Box::pin(self.pass(Side::Listener, handshake))
    }
}

impl<C> OutboundConnectionUpgrade<C> for Gate
where
    C: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    type Output = (PeerId, TlsStream<C>);
    type Error = NotPassed;
    type Future = Passing<C>;

    fn upgrade_outbound(self, socket: C, info: Self::Info) -> Self::Future {
        let handshake = self.tls.clone().upgrade_outbound(socket, info);
        Box::pin(self.pass(Side::Dialler, handshake))
    }
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;
    use futures::io::Cursor;

    use super::*;

    #[test]
    fn a_proof_longer_than_any_signature_is_refused_before_it_is_read() {
        let length = u16::try_from(SIGNATURE_MAX).unwrap() + 1;
        let head = [[0, 0], length.to_be_bytes()].concat();
        let heard = block_on(hear_proof(&mut Cursor::new(head)));
        assert!(matches!(heard, Err(NotPassed::Refused(Code::PeerHello))));
    }
}
