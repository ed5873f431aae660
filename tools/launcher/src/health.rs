//! Asks a member whether it is healthy.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(2);

/// Sends a plain-text HTTP request for `path`, which is `/health` with an optional query.
///
/// # Errors
/// Fails if the member cannot be reached or does not report that it is healthy.
pub fn check_health(address: SocketAddr, path: &str) -> io::Result<()> {
    let mut socket = TcpStream::connect_timeout(&address, TIMEOUT)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    // Sent in one piece: the server may respond and close the connection after the first line.
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    socket.write_all(request.as_bytes())?;
    let mut response = String::new();
    socket.read_to_string(&mut response)?;
    if response.starts_with("HTTP/1.1 200 ") && response.contains(r#""health":"true""#) {
        return Ok(());
    }
    let status = response.lines().next().unwrap_or_default();
    Err(io::Error::other(format!("{path} returns {status:?}")))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn health_is_read_from_the_response() {
        for (response, expect) in [
            (
                "HTTP/1.1 200 OK\r\n\r\n{\"health\":\"true\",\"reason\":\"\"}",
                true,
            ),
            (
                "HTTP/1.1 503 Service Unavailable\r\n\r\n{\"health\":\"false\"}",
                false,
            ),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
            let endpoint = listener.local_addr().expect("an address");
            let server = std::thread::spawn(move || {
                let (mut socket, _) = listener.accept().expect("a client");
                let mut request = [0; 1024];
                let length = socket.read(&mut request).expect("a request");
                socket
                    .write_all(response.as_bytes())
                    .expect("the client listens");
                request[..length].starts_with(b"GET /health HTTP/1.1\r\n")
            });
            assert_eq!(check_health(endpoint, "/health").is_ok(), expect);
            assert!(server.join().expect("the server ends"));
        }
    }
}
