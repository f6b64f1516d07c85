//! The director's TLS client. It tests whether a server works, and verifies its identity only if the configuration names a CA.

use std::net::IpAddr;
use std::sync::Arc;

use lvs_core::conf::FILE_BYTES_MAX;
use lvs_core::model::check::Tls;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, ring, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, ClientConnection, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use crate::checks::blocking::run_blocking;
use crate::checks::failure::{ProbeFailure, ProbeResult, director_side_failure};
use crate::checks::system_files::read_file_prefix;

pub(crate) async fn client(settings: &Tls, server: IpAddr) -> ProbeResult<ClientConnection> {
    let config = if settings.authority.is_some() || settings.identity.is_some() {
        // Read the files for every check, because certificates are renewed without a reload.
        let settings = settings.clone();
        run_blocking(move || config(&settings)).await?
    } else {
        config(settings)?
    };

    let name = match &settings.name {
        Some(name) => ServerName::try_from(name.clone()).map_err(|e| unusable(name, e))?,
        None => ServerName::from(server),
    };

    ClientConnection::new(Arc::new(config), name).map_err(|e| unusable("TLS", e))
}

fn unusable(context: &str, error: impl std::fmt::Display) -> ProbeFailure {
    ProbeFailure::DirectorSide(format!("{context}: {error}"))
}

fn certificates(path: &str) -> ProbeResult<Vec<CertificateDer<'static>>> {
    let text = read_file_prefix(path, FILE_BYTES_MAX).map_err(|e| director_side_failure(path, e))?;
    match CertificateDer::pem_slice_iter(&text).collect::<Result<Vec<_>, _>>() {
        Ok(all) if !all.is_empty() => Ok(all),
        _ => Err(unusable(path, "no PEM certificates found")),
    }
}

fn config(settings: &Tls) -> ProbeResult<ClientConfig> {
    #[allow(deprecated, reason = "it lacks post-quantum key exchange, and the other provider needs cmake")]
    let provider = Arc::new(ring::default_provider());
    let trusted = settings.authority.as_deref().map(certificates).transpose()?;
    let verifier = CertificateVerifier { trusted, algorithms: provider.signature_verification_algorithms };
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder
        .map_err(|e| unusable("TLS", e))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));

    let mut config = match &settings.identity {
        Some((chain, key)) => {
            let text = read_file_prefix(key, FILE_BYTES_MAX).map_err(|e| director_side_failure(key, e))?;
            let secret = PrivateKeyDer::from_pem_slice(&text)
                .map_err(|_| unusable(key, "no PEM private key found"))?;
            builder.with_client_auth_cert(certificates(chain)?, secret).map_err(|e| unusable(key, e))?
        }
        None => builder.with_no_client_auth(),
    };

    config.resumption = Resumption::disabled();
    Ok(config)
}

#[derive(Debug)]
struct CertificateVerifier {
    /// If `None`, nothing is verified, so even a certificate that the library cannot parse is accepted.
    trusted: Option<Vec<CertificateDer<'static>>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for CertificateVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(trusted) = &self.trusted else { return Ok(ServerCertVerified::assertion()) };
        let parsed = ParsedCertificate::try_from(certificate)?;

        if !trusted.iter().any(|one| one == certificate) {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(trusted.iter().cloned());
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &roots,
                intermediates,
                now,
                self.algorithms.all,
            )?;
        }

        // A real server's certificate contains the service's name, not the server's address.
        if matches!(name, ServerName::DnsName(_)) {
            verify_server_name(&parsed, name)?;
        }

        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.trusted {
            Some(_) => verify_tls12_signature(message, certificate, signature, &self.algorithms),
            None => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.trusted {
            Some(_) => verify_tls13_signature(message, certificate, signature, &self.algorithms),
            None => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        // ECDSA with P-521, Ed448, and RSASSA-PSS keys (RFC 8446 4.2.3). rustls cannot verify these schemes, so they are offered only
        // if the server's certificate is not verified.
        let unverifiable = [0x0603, 0x0808, 0x0809, 0x080a, 0x080b].map(SignatureScheme::from);
        let mut schemes = self.algorithms.supported_schemes();
        schemes.extend(unverifiable.into_iter().filter(|_| self.trusted.is_none()));
        schemes
    }
}
