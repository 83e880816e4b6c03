//! TCP faults: merged and split reads, resets and half-open connections.

use crate::{SECOND, assert_fails, counter, fault_free, quiet_test};
use aidb_sim::net::{TcpListener, TcpStream};
use aidb_sim::{FaultConfig, Rate, Sim, SimResult, Test, http};
use axum::{Router, routing::get};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use std::io::ErrorKind;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

async fn echo() -> SimResult {
    let listener = TcpListener::bind("[::]:80").await?;
    loop {
        let (mut reader, mut writer) = listener.accept().await?.0.into_split();
        tokio::spawn(async move { tokio::io::copy(&mut reader, &mut writer).await });
    }
}

fn with_echo(test: Test, client: impl AsyncFn(Sim, TcpStream) -> SimResult + Copy + 'static) {
    test.services(|sim| {
        sim.host("api", counter);
        sim.host("echo", |_| echo());
        sim.client("user", async move { client(sim, TcpStream::connect("echo:80").await?).await });
    });
}

fn splitting() -> Test {
    quiet_test(0..5).faults(|_| FaultConfig { frame_late: Rate::one_in(6), ..FaultConfig::default() })
}

#[test]
fn a_read_returns_everything_that_has_arrived() {
    with_echo(fault_free(), async |_, mut stream| {
        for _ in 0..3 {
            stream.write_all(b"ping").await?;
            sleep(SECOND / 20).await;
        }
        assert_eq!(stream.peek(&mut [0; 2]).await?, 2);
        assert_eq!(stream.read(&mut [0; 100]).await?, 12);
        Ok(())
    });
}

#[test]
fn a_split_read_shrinks_to_one_fault() {
    assert_fails(&["half a message", "faults to 1 in", "returns only part of a write"], || {
        with_echo(splitting(), async |_, mut stream| {
            stream.write_all(b"ping").await?;
            assert_eq!(stream.read(&mut [0; 4]).await?, 4, "half a message");
            Ok(())
        });
    });
}

#[test]
fn split_reads_preserve_the_bytes() {
    with_echo(splitting(), async |_, mut stream| {
        let mut sent = Vec::new();
        for length in [1, 2, 100, 1460, 100_000] {
            let message: Vec<u8> = (0..251).cycle().take(length).collect();
            stream.write_all(&message).await?;
            sent.extend(message);
        }
        stream.shutdown().await?;
        let mut received = Vec::new();
        stream.read_to_end(&mut received).await?;
        assert!(received == sent);
        Ok(())
    });
}

#[test]
fn a_writer_waits_until_its_peer_reads_or_dies() {
    with_echo(fault_free(), async |sim, stream| {
        let (mut reader, mut writer) = stream.into_split();
        let writing = tokio::spawn(async move { writer.write_all(&vec![0; 32 << 20]).await });
        reader.read_exact(&mut vec![0; 10 << 20]).await?;
        sleep(SECOND / 5).await;
        assert!(!writing.is_finished());

        sim.crash("echo").await;
        // The rest may fit into the send buffer before the reset arrives.
        let _ = timeout(SECOND, writing).await??;
        Ok(())
    });
}

#[test]
fn large_reads_and_writes_are_short() {
    with_echo(fault_free(), async |_, mut stream| {
        let mut buffer = vec![0; 1 << 20];
        assert_eq!(stream.write(&buffer).await?, 256 << 10);
        sleep(SECOND / 10).await;
        assert_eq!(stream.read(&mut buffer).await?, 64 << 10);
        Ok(())
    });
}

#[test]
fn the_rest_of_a_split_write_can_miss_a_timeout() {
    assert_fails(&["deadline has elapsed", "returns only part of a write"], || {
        with_echo(splitting(), async |_, mut stream| {
            for _ in 0..10 {
                stream.write_all(b"hi").await?;
                timeout(SECOND / 6, stream.read_exact(&mut [0; 2])).await??;
            }
            Ok(())
        });
    });
}

#[test]
fn connections_wait_in_a_backlog() {
    with_echo(fault_free(), async |_, _| {
        for _ in 0..2 {
            let listener = TcpListener::bind("0.0.0.0:81").await?;
            let mut stream = TcpStream::connect("user:81").await?;
            stream.write_u8(7).await?;
            assert_eq!(listener.accept().await?.0.read_u8().await?, 7);
        }
        Ok(())
    });
}

#[test]
fn a_reset_wakes_the_reader_and_spares_new_connections() {
    with_echo(fault_free(), async |sim, stream| {
        let (mut reader, mut writer) = stream.into_split();
        let reading = tokio::spawn(async move { reader.read_u8().await });
        tokio::task::yield_now().await;
        sim.reset_connections("echo");
        assert_eq!(reading.await?.unwrap_err().kind(), ErrorKind::ConnectionReset);
        assert_eq!(writer.write_u8(1).await.unwrap_err().kind(), ErrorKind::ConnectionReset);

        let mut stream = TcpStream::connect("echo:80").await?;
        stream.write_u8(2).await?;
        assert_eq!(stream.read_u8().await?, 2);
        Ok(())
    });
}

#[test]
fn healthy_connections_are_reset_at_random() {
    let test = quiet_test(0..100).faults(|_| FaultConfig { frame_lost: Rate(1), ..FaultConfig::default() });
    assert_fails(&["faults to 1 in", "echo: connections are reset"], || {
        with_echo(test, async |_, mut stream| {
            for byte in 0..20 {
                stream.write_u8(byte).await?;
                stream.read_u8().await?;
            }
            Ok(())
        });
    });
}

#[test]
fn a_power_loss_is_silent_until_the_peer_sends() {
    with_echo(fault_free(), async |sim, mut stream| {
        stream.write_u8(1).await?;
        stream.read_u8().await?;
        sleep(SECOND / 10).await;
        sim.power_loss("echo").await;
        sim.settle().await;
        assert!(timeout(SECOND, stream.read_u8()).await.is_err());
        stream.write_u8(2).await?;
        assert_eq!(stream.read_u8().await.unwrap_err().kind(), ErrorKind::ConnectionReset);
        Ok(())
    });
}

#[test]
fn a_hyper_client_reuses_its_connection_and_reconnects() {
    fault_free().services(|sim| {
        sim.host("api", counter);
        sim.host("web", async |_| {
            Ok(axum::serve(TcpListener::bind("0.0.0.0:80").await?, Router::new().route("/", get("hello"))).await?)
        });
        sim.client("user", async move {
            let client = Client::builder(TokioExecutor::new()).build::<_, String>(http::Connector::new());
            for request in 0..4 {
                let body = axum::body::Body::new(client.get("http://web/".parse()?).await?.into_body());
                assert_eq!(axum::body::to_bytes(body, 100).await?, "hello");
                sleep(SECOND / 10).await;
                assert_eq!(aidb_sim::turmoil::established_tcp_stream_count(), 1);
                if request == 1 {
                    sim.crash("web").await;
                    sim.settle().await;
                }
            }
            assert!(client.get("https://web/".parse()?).await.is_err());
            Ok(())
        });
    });
}
