//! A TLS client that trusts only the given certificates.

use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

pub fn client(name: &str, trusted_pem: &str) -> rustls::ClientConnection {
    let mut trusted = rustls::RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(trusted_pem.as_bytes()) {
        trusted.add(certificate.unwrap()).unwrap();
    }

    #[allow(deprecated, reason = "the server uses the same provider")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config =
        rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let config = Arc::new(config.with_root_certificates(trusted).with_no_client_auth());

    rustls::ClientConnection::new(config, name.to_owned().try_into().unwrap()).unwrap()
}

/// Returns the server's chain, or `None` if it does not pass verification.
pub fn handshake(address: SocketAddr, name: &str, trusted_pem: &str) -> Option<Vec<CertificateDer<'static>>> {
    let mut client = client(name, trusted_pem);
    client.complete_io(&mut TcpStream::connect(address).unwrap()).ok()?;
    client.peer_certificates().map(<[_]>::to_vec)
}
