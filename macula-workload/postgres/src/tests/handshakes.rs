//! Handshakes and requests to cancel, with servers that the tests play themselves.

use std::fs::File;
use std::io;
use std::sync::Arc;

use rcgen::{CertificateParams, KeyPair};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ServerConfig, SupportedProtocolVersion};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::net::TcpListener;
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect as _};
use tokio_postgres::{Config, NoTls};
use tokio_rustls::TlsAcceptor;
use tracing::subscriber::NoSubscriber;

use super::fixture::{TestFolder, assert_contains};
use crate::cancel::StatementCanceller;
use crate::settings::DatabaseSettings;

const URL: &str = "hostaddr=127.0.0.1 sslrootcert=own.pem";

/// Messages with which a server accepts a login, for the process 7 with the key 9.
const LOGIN: &[u8] = b"R\0\0\0\x08\0\0\0\0K\0\0\0\x0c\0\0\0\x07\0\0\0\x09Z\0\0\0\x05I";

/// Request that cancels the statement of that process.
const CANCEL_REQUEST: [u8; 16] = [0, 0, 0, 16, 4, 210, 22, 46, 0, 0, 0, 7, 0, 0, 0, 9];

/// Server with a self-signed certificate, which its folder has as `own.pem`.
struct SelfSignedServer {
    folder: TestFolder,
    certificate: CertificateDer<'static>,
    key: KeyPair,
}

impl SelfSignedServer {
    fn new() -> Self {
        Self::valid_from(2000)
    }

    fn valid_from(year: i32) -> Self {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        params.not_before = rcgen::date_time_ymd(year, 1, 1);
        let certificate = params.self_signed(&key).unwrap();

        let folder = TestFolder::new();
        folder.write("own.pem", &certificate.pem());
        Self { folder, certificate: certificate.der().clone(), key }
    }

    fn acceptor(&self, version: &'static SupportedProtocolVersion) -> TlsAcceptor {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let key = PrivateKeyDer::Pkcs8(self.key.serialize_der().into());
        let key = provider.key_provider.load_private_key(key).unwrap();
        let identity = CertifiedKey::new(vec![self.certificate.clone()], key);

        let mut config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[version])
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
        config.alpn_protocols.push(b"postgresql".to_vec());
        TlsAcceptor::from(Arc::new(config))
    }

    /// Runs a handshake in memory, and returns the result of the client.
    async fn handshake(&self, version: &'static SupportedProtocolVersion) -> io::Result<()> {
        let mut tls = DatabaseSettings::read(&self.folder.files(URL)).unwrap().tls.unwrap();
        let client =
            MakeTlsConnect::<DuplexStream>::make_tls_connect(&mut tls, "127.0.0.1").unwrap();
        let acceptor = self.acceptor(version);

        let (near, far) = duplex(16 << 10);
        let (connected, _accepted) = tokio::join!(client.connect(near), acceptor.accept(far));
        connected.map(drop)
    }
}

/// Returns the canceller of a session that has got [`LOGIN`] from the host of a URL.
async fn canceller(folder: &TestFolder, url: &str) -> StatementCanceller {
    let settings = DatabaseSettings::read(&folder.files(url)).unwrap();
    let (near, mut far) = duplex(1_024);
    far.write_all(LOGIN).await.unwrap();

    let (client, _driver) = Config::new().user("app").connect_raw(near, NoTls).await.unwrap();
    StatementCanceller::new(&client, &settings.hosts[0], &settings).await.unwrap()
}

/// Reads a request to cancel, and closes the stream.
async fn take_request(mut stream: impl AsyncRead + Unpin) -> io::Result<[u8; 16]> {
    let mut request = [0; 16];
    stream.read_exact(&mut request).await?;
    Ok(request)
}

#[tokio::test]
async fn server_needs_the_key_of_its_certificate_in_each_version_of_tls() {
    for version in [&TLS12, &TLS13] {
        let mut server = SelfSignedServer::new();
        server.handshake(version).await.unwrap();

        server.key = KeyPair::generate().unwrap();
        assert_contains(server.handshake(version).await.unwrap_err(), "BadSignature");
    }
}

#[tokio::test]
async fn trusted_certificate_is_refused_before_it_is_valid() {
    let server = SelfSignedServer::valid_from(3000);
    assert_contains(server.handshake(&TLS13).await.unwrap_err(), "NotValidYet");
}

#[test]
fn client_certificate_without_its_key_names_the_file() {
    let server = SelfSignedServer::new();
    server.folder.write("other.key", &KeyPair::generate().unwrap().serialize_pem());

    for (key, reason) in [
        ("own.pem", "own.pem: the file has no unencrypted key"),
        ("other.key", "own.pem: keys may not be consistent"),
    ] {
        let files = server.folder.files(&format!("{URL} sslcert=own.pem sslkey={key}"));
        assert_contains(DatabaseSettings::read(&files).err().unwrap(), reason);
    }
}

#[test]
fn dialer_warns_if_it_verifies_no_name() {
    // With only one subscriber, `tracing` lets a thread of another test disable a call site.
    let _second = tracing::Dispatch::new(NoSubscriber::default());
    let server = SelfSignedServer::new();

    for (mode, warns) in [("verify-full", false), ("verify-ca", true)] {
        let path = server.folder.write("log", "");
        let subscriber = tracing_subscriber::fmt().with_writer(File::create(&path).unwrap());
        let url = format!("{URL} sslmode={mode}");
        tracing::subscriber::with_default(subscriber.finish(), || drop(server.folder.dialer(&url)));

        let log = std::fs::read_to_string(path).unwrap();
        assert_eq!(log.contains("is not verified: write `verify-full`"), warns, "{mode}: {log}");
    }
}

#[tokio::test]
async fn cancel_request_begins_with_the_handshake_if_tls_is_direct() {
    let server = SelfSignedServer::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let url = format!("{URL} port={port} sslnegotiation=direct");
    let canceller = canceller(&server.folder, &url).await;

    let served = async {
        let (stream, _) = listener.accept().await?;
        let stream = server.acceptor(&TLS13).accept(stream).await?;
        assert_eq!(stream.get_ref().1.alpn_protocol(), Some(b"postgresql".as_slice()));
        take_request(stream).await
    };
    let ((), request) = tokio::try_join!(canceller.send(), served).unwrap();
    assert_eq!(request, CANCEL_REQUEST);
}

#[tokio::test]
async fn cancel_request_is_not_sent_to_a_server_that_refuses_tls() {
    let server = SelfSignedServer::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let canceller = canceller(&server.folder, &format!("{URL} port={port}")).await;

    let served = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let _tls_request = stream.read_u64().await.unwrap();
        stream.write_u8(b'N').await.unwrap();
        stream.read_u8().await
    };
    let (sent, next_byte) = tokio::join!(canceller.send(), served);
    assert_eq!(sent.unwrap_err().kind(), io::ErrorKind::Unsupported);
    assert_eq!(next_byte.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
}

#[cfg(unix)]
#[tokio::test]
async fn cancel_request_reaches_a_unix_socket_without_tls() {
    let server = SelfSignedServer::new();
    let socket = server.folder.write("url", "").with_file_name(".s.PGSQL.7");
    let listener = tokio::net::UnixListener::bind(&socket).unwrap();
    let url = format!("host='{}' port=7 sslrootcert=own.pem", socket.parent().unwrap().display());
    let canceller = canceller(&server.folder, &url).await;

    let served = async {
        let (stream, _) = listener.accept().await?;
        take_request(stream).await
    };
    let ((), request) = tokio::try_join!(canceller.send(), served).unwrap();
    assert_eq!(request, CANCEL_REQUEST);
}
