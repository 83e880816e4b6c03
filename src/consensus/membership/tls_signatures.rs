//! Handshake signature verification, shared by all rustls certificate verifiers.

/// Implements `verify_tls12_signature` and `verify_tls13_signature`, which both the client and server verifier traits
/// require.
///
/// The verifier must have an `algorithms` field. Each argument must have the same signature as the corresponding
/// function in `rustls::crypto`.
#[doc(hidden)]
#[macro_export]
macro_rules! verify_signatures {
    ($tls12:expr, $tls13:expr) => {
        $crate::verify_signatures!(@method verify_tls12_signature, $tls12);
        $crate::verify_signatures!(@method verify_tls13_signature, $tls13);
    };
    (@method $name:ident, $verify:expr) => {
        fn $name(
            &self,
            message: &[u8],
            cert: &rustls::pki_types::CertificateDer<'_>,
            signature: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            $verify(message, cert, signature, &self.algorithms)
        }
    };
}
