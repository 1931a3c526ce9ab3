//! The server's part of TLS handshakes.

use std::io;
use std::time::Duration;

use rustls::pki_types::UnixTime;
use rustls::server::{Accepted, Acceptor};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};
use tokio_rustls::server::StartHandshake;

use quorate_base::telemetry::metrics::Port;
use quorate_base::types::caller::Credentials;

use crate::wire::status::REQUIRES_TLS;
use crate::wire::tls::directory::NodeTls;
use crate::wire::tls::stream::Stream;

/// Time limit for a handshake.
const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
/// The first byte of a client that uses TLS.
const HANDSHAKE_RECORD: u8 = 22;
/// The response to a plaintext HTTP request.
const HTTP_REFUSAL: &str =
    "HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\nThis port requires TLS; use https://\n";
/// How long to wait for the first call of a refused gRPC client. A call that the client has not sent yet would be
/// cancelled without the reason.
const FIRST_CALL_MAX: Duration = Duration::from_millis(50);
/// How long to wait until a refused client has read the reason.
const REFUSAL_MAX: Duration = Duration::from_secs(1);

/// Completes a connection that was accepted at `port`. Without `tls`, returns it unchanged. Also returns what
/// the connection proves about the client.
pub async fn accept<T>(
    tls: Option<&NodeTls>,
    port: Port,
    mut socket: T,
) -> io::Result<(Stream<T>, Credentials)>
where
    T: AsyncRead + AsyncWrite + Unpin,
{
    let Some(tls) = tls else {
        return Ok((Stream::Plain(socket), Credentials::Plaintext));
    };

    let configs = tls.configs();
    let handshake = async {
        let accepted = greeting(&mut socket, port).await?;
        let config = configs.incoming(port, accepted.client_hello().server_name());
        StartHandshake::from_parts(accepted, socket).into_stream(config).await
    };
    let stream = timeout(HANDSHAKE_MAX, handshake).await??;

    let invalid = |reason| io::Error::new(io::ErrorKind::InvalidData, format!("the certificate {reason}"));
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let credentials = configs.credentials(chain, UnixTime::now()).map_err(invalid)?;
    Ok((Stream::Tls(Box::new(stream.into())), credentials))
}

/// Reads the first message of the client.
async fn greeting<T: AsyncRead + AsyncWrite + Unpin>(socket: &mut T, port: Port) -> io::Result<Accepted> {
    let mut acceptor = Acceptor::default();
    let mut buffer = [0; 4_096];
    let mut is_first = true;
    loop {
        let mut arrived = match socket.read(&mut buffer).await? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => &buffer[..count],
        };
        if is_first && arrived[0] != HANDSHAKE_RECORD {
            // The client may have closed the connection already.
            let _ = timeout(REFUSAL_MAX, refuse_plaintext(socket, port)).await;
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the client does not use TLS"));
        }
        is_first = false;
        while !arrived.is_empty() {
            acceptor.read_tls(&mut arrived)?;
        }
        match acceptor.accept() {
            Ok(Some(accepted)) => return Ok(accepted),
            Ok(None) => {}
            Err((error, mut alert)) => {
                let mut bytes = Vec::new();
                alert.write_all(&mut bytes)?;
                socket.write_all(&bytes).await?;
                return Err(io::Error::new(io::ErrorKind::InvalidData, error));
            }
        }
    }
}

/// Tells the client the reason in its own protocol, so that libraries show it.
async fn refuse_plaintext<T: AsyncRead + AsyncWrite + Unpin>(socket: &mut T, port: Port) -> io::Result<()> {
    match port {
        Port::Http | Port::Api => socket.write_all(HTTP_REFUSAL.as_bytes()).await?,
        Port::Clients | Port::Nodes | Port::Etcd => {
            sleep(FIRST_CALL_MAX).await;
            socket.write_all(&http2_refusal()).await?;
        }
    }
    socket.shutdown().await?;
    // If unread bytes remained, the connection would be reset, and the client might not see the reason.
    let mut ignored = [0; 4_096];
    while socket.read(&mut ignored).await? > 0 {}
    Ok(())
}

/// A GOAWAY frame which says that no call was processed. There is no SETTINGS frame before it: other gRPC libraries
/// would then consider the connection established, and reconnect without a pause.
fn http2_refusal() -> Vec<u8> {
    const GOAWAY: u8 = 7;
    const INADEQUATE_SECURITY: u32 = 12;
    let last_call = 0_u32.to_be_bytes();
    let payload = [&last_call[..], &INADEQUATE_SECURITY.to_be_bytes(), REQUIRES_TLS.as_bytes()].concat();
    let length = u32::try_from(payload.len()).expect("the text is short").to_be_bytes();
    [&length[1..], &[GOAWAY, 0, 0, 0, 0, 0], &payload[..]].concat()
}
