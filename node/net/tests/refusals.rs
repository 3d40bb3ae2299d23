//! Who is turned away, and what each side is told.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, missing_docs)]

mod common;

use cybermesh_net::{LinkError, PeerRole};
use cybermesh_proto::Code;
use cybermesh_proto::network::{Destination, Network as _, NetworkEvent};
use cybermesh_proto::peer::Kind;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};

use common::{Node, Plan, keys, member, until, validator, within};

/// Starts a node that knows the host, and waits until it is told this.
async fn told(host: &Node, plan: Plan, trouble: LinkError) -> Node {
    let guest = plan.knows([host]).start().await;
    guest.until(|peers| peers.iter().any(|peer| peer.last_error == Some(trouble))).await;
    assert!(guest.peer(host.name).link.is_none());
    assert!(host.links.peers().iter().all(|peer| peer.link.is_none()));
    guest
}

#[tokio::test]
async fn a_member_of_the_next_epoch_is_a_stranger_until_that_begins() {
    let host = Plan { members: vec![0, 1], ..Plan::new(0) }.start().await;
    let guest = told(&host, Plan::new(2), LinkError::RefusedByPeer(Code::PeerStranger)).await;
    until(|| host.count("refused_total", &["peer.stranger", "us"]) >= 1.0).await;
    host.links.set_members(vec![validator(0), validator(2)]);
    guest.linked(1).await;
    host.linked(1).await;
    host.links.set_members(vec![validator(0), validator(1)]);
    guest.until(|peers| peers.iter().any(|peer| peer.last_error.is_some())).await;
}

#[tokio::test]
async fn whoever_has_the_network_key_and_not_the_validator_keys_is_refused() {
    let host = Plan::new(0).start().await;
    told(&host, Plan { signs_as: 2, ..Plan::new(1) }, LinkError::RefusedByPeer(Code::PeerHello)).await;
    until(|| host.count("refused_total", &["peer.hello", "us"]) >= 1.0).await;
}

#[tokio::test]
async fn a_member_whose_validator_keys_change_has_to_prove_the_new_ones() {
    let host = Plan::new(0).start().await;
    let guest = Plan::new(1).knows([&host]).start().await;
    host.linked(1).await;
    let mut renewed = validator(1);
    (renewed.ed25519, renewed.ml_dsa_65) = (validator(2).ed25519, validator(2).ml_dsa_65);
    host.links.set_members(vec![validator(0), renewed]);
    let refused = Some(LinkError::RefusedByPeer(Code::PeerHello));
    guest.until(|peers| peers.iter().any(|peer| peer.last_error == refused)).await;
}

#[tokio::test]
async fn a_peer_of_another_chain_is_refused() {
    let host = Plan::new(0).start().await;
    told(&host, Plan { chain: 2, ..Plan::new(1) }, LinkError::Refused(Code::ChainOther)).await;
    until(|| host.count("refused_total", &["chain.other", "us"]) >= 1.0).await;
}

#[tokio::test]
async fn another_peer_than_expected_at_an_address_is_no_link() {
    let host = Plan::new(0).start().await;
    let known = vec![(2, host.address())];
    let guest = Plan { known, ..Plan::new(1) }.start().await;
    let found_out = Some(LinkError::Refused(Code::PeerHello));
    guest
        .until(|peers| peers.iter().any(|peer| peer.key == member(2).network && peer.last_error == found_out))
        .await;
    assert!(guest.links.peers().iter().all(|peer| peer.link.is_none()));
}

#[tokio::test]
async fn an_observer_of_the_list_is_let_in_without_validator_keys_and_marked() {
    let mut host = Plan { members: vec![0, 1], observers: vec![2], ..Plan::new(0) }.start().await;
    let observer = Plan { signs_as: 3, members: vec![0, 1], ..Plan::new(2) }.knows([&host]).start().await;
    observer.linked(1).await;
    host.linked(1).await;
    let expected = NetworkEvent::Connected(host.number(2), observer.key());
    assert_eq!(host.next().await, expected);
    assert_eq!(host.peer(2).role, PeerRole::Observer);
    // What is for all members is not for it.
    host.links.send(Destination::All, Kind::Vote, vec![1].into());
    assert_eq!(host.count("dropped_total", &["vote", "no_link"]), 1.0);
}

#[tokio::test]
async fn a_peer_blamed_again_and_again_is_shut_out_and_comes_back() {
    let host = Plan::new(0).start().await;
    let guest = Plan::new(1).knows([&host]).start().await;
    host.linked(1).await;
    guest.linked(1).await;
    for _ in 0..10 {
        host.links.penalize(host.number(1));
    }
    let shut_out = Some(LinkError::RefusedByPeer(Code::PeerShutOut));
    guest.until(|peers| peers.iter().any(|peer| peer.last_error == shut_out)).await;
    assert_eq!(host.count("shut_out_total", &[]), 1.0);
    guest.linked(1).await;
}

#[tokio::test]
async fn blame_for_an_earlier_link_reaches_a_peer_that_has_come_back() {
    let host = Plan::new(0).start().await;
    let mut numbers = Vec::new();
    for _ in 0..9 {
        let guest = Plan::new(1).knows([&host]).start().await;
        host.linked(1).await;
        numbers.push(host.number(1));
        within(guest.links.stop()).await;
        host.linked(0).await;
    }
    for points in [1.0, 2.0, 3.0] {
        host.links.penalize(numbers.remove(0));
        host.until(|peers| peers.iter().any(|peer| peer.penalty > points - 0.5)).await;
    }
}

mod classical {
    //! A peer that speaks our protocol, and whose TLS knows no post-quantum key exchange.

    use std::sync::Arc;

    use libp2p::identity::Keypair;
    use libp2p::tls::certificate;
    use rustls::client::ResolvesClientCert;
    use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
    use rustls::crypto::{CryptoProvider, aws_lc_rs};
    use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
    use rustls::sign::CertifiedKey;
    use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

    /// Takes any certificate: it wants to see what it is told.
    #[derive(Debug)]
    struct Trusting(CryptoProvider);

    impl ServerCertVerifier for Trusting {
        fn verify_server_cert(
            &self,
            _: &CertificateDer<'_>,
            _: &[CertificateDer<'_>],
            _: &ServerName<'_>,
            _: &[u8],
            _: UnixTime,
        ) -> Result<ServerCertVerified, Error> {
            Ok(ServerCertVerified::assertion())
        }

        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Ok(HandshakeSignatureValid::assertion())
        }

        fn verify_tls13_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Ok(HandshakeSignatureValid::assertion())
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.0.signature_verification_algorithms.supported_schemes()
        }
    }

    /// Shows one certificate, whatever rustls thinks of libp2p's extension in it.
    #[derive(Debug)]
    struct Always(Arc<CertifiedKey>);

    impl ResolvesClientCert for Always {
        fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
            Some(self.0.clone())
        }

        fn has_certs(&self) -> bool {
            true
        }
    }

    /// Connects with X25519 alone, greets, and answers with the code it is given.
    pub async fn greet(address: &str, seed: [u8; 32], chain: [u8; 32]) -> u16 {
        let provider =
            CryptoProvider { kx_groups: vec![aws_lc_rs::kx_group::X25519], ..aws_lc_rs::default_provider() };
        let (certificate, key) = certificate::generate(&Keypair::ed25519_from_bytes(seed).unwrap()).unwrap();
        let key = aws_lc_rs::sign::any_ecdsa_type(&key).unwrap();
        let mut config = ClientConfig::builder_with_provider(provider.clone().into())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Trusting(provider)))
            .with_client_cert_resolver(Arc::new(Always(Arc::new(CertifiedKey::new(vec![certificate], key)))));
        config.alpn_protocols = vec![b"libp2p".to_vec()];

        let mut socket = TcpStream::connect(address).await.unwrap();
        let words = b"\x13/multistream/1.0.0\n\x12/cybermesh/gate/1\n";
        socket.write_all(words).await.unwrap();
        let mut echoed = vec![0; words.len()];
        socket.read_exact(&mut echoed).await.unwrap();
        assert_eq!(echoed, words);

        let name = ServerName::try_from("127.0.0.1").unwrap();
        let mut stream =
            tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, socket).await.unwrap();
        stream.write_all(&[&[2], chain.as_slice()].concat()).await.unwrap();
        stream.read_exact(&mut [0; 33]).await.unwrap();
        let code = stream.read_u16().await.unwrap();
        assert_eq!(stream.read_u16().await.unwrap(), 0, "a signature for somebody who is refused");
        code
    }
}

#[tokio::test]
async fn a_peer_without_post_quantum_key_exchange_is_refused_where_that_is_required() {
    let host = Plan::new(0).start().await;
    let seed = *keys(1).network_seed().unwrap();
    assert_eq!(classical::greet(&host.address(), seed, [1; 32]).await, Code::PeerClassical.number());
    until(|| host.count("refused_total", &["peer.classical", "us"]) == 1.0).await;
}

/// A stranger that connects from one of 32 addresses, and says nothing.
async fn stranger(host: &Node, number: u8) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 2 + number % 32], 0).into()).unwrap();
    socket.connect(host.links.listening()[0]).await.unwrap()
}

#[tokio::test]
async fn idle_strangers_from_many_places_do_not_close_the_gate_for_others_nor_for_long() {
    let host = Plan::new(0).start().await;
    let mut strangers = Vec::new();
    for number in 0..=255 {
        strangers.push(stranger(&host, number).await);
    }
    for number in 0..32 {
        strangers.push(stranger(&host, number).await);
    }
    until(|| host.count("refused_total", &["no_room", "us"]) == 32.0).await;
    let _guest = Plan::new(1).knows([&host]).start().await;
    host.linked(1).await;
    // The others are shown out in time, and make room.
    for stranger in &mut strangers {
        within(stranger.read(&mut [0])).await.ok();
    }
    let mut next = stranger(&host, 0).await;
    let greeting = *b"\x13/multistream/1.0.0\n";
    next.write_all(&greeting).await.unwrap();
    let mut answer = [0; 20];
    within(next.read_exact(&mut answer)).await.unwrap();
    assert_eq!(answer, greeting);
}
