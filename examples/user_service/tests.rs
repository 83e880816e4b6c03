//! Tests the service over HTTP on a loopback port.

use crate::service::{self, Page};
use aidb::DB;
use std::net::SocketAddr;
use std::path::Path;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

/// Starts the service, runs `client` against it, and shuts it down.
async fn with_service(directory: &Path, client: impl AsyncFnOnce(SocketAddr)) {
    let db = DB::builder(directory).open_async().await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (stop, stopped) = oneshot::channel();
    let server = tokio::spawn(service::serve(listener, db, async { stopped.await.unwrap() }));

    client(address).await;
    stop.send(()).unwrap();
    server.await.unwrap().unwrap();
}

/// Returns the status and body of the response.
async fn request(address: SocketAddr, line: &str, body: &str) -> (u16, String) {
    let headers = format!("content-type: application/json\r\ncontent-length: {}", body.len());
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(format!("{line} HTTP/1.0\r\n{headers}\r\n\r\n{body}").as_bytes()).await.unwrap();

    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

async fn sign_up(address: SocketAddr, number: u32) -> u16 {
    request(address, "POST /users", &format!(r#"{{"name": "User", "email": "{number}@example.org"}}"#)).await.0
}

#[tokio::test]
async fn an_email_belongs_to_one_user_until_that_user_is_deleted() {
    let directory = tempfile::tempdir().unwrap();
    with_service(directory.path(), async |address| {
        let attempts: JoinSet<u16> = (0..6).map(|_| sign_up(address, 7)).collect();
        let mut statuses = attempts.join_all().await;
        statuses.sort_unstable();
        assert_eq!(statuses, [201, 409, 409, 409, 409, 409]);

        assert_eq!(request(address, "DELETE /users/1", "").await.0, 204);
        assert_eq!(request(address, "GET /emails/7@example.org", "").await.0, 404);
        assert_eq!(sign_up(address, 7).await, 201);
        assert_eq!(request(address, "GET /users/2", "").await.0, 200);
        assert_eq!(request(address, "POST /users", r#"{"name": "User", "email": ""}"#).await.0, 422);
    })
    .await;
}

#[tokio::test]
async fn pages_list_every_user_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    with_service(directory.path(), async |address| {
        for number in 0..4 {
            assert_eq!(sign_up(address, number).await, 201);
        }
    })
    .await;

    with_service(directory.path(), async |address| {
        let mut pages: Vec<Vec<u64>> = Vec::new();
        let mut next = Some(0);
        while let Some(after) = next {
            let (_, body) = request(address, &format!("GET /users?after={after}&limit=2"), "").await;
            let page: Page = serde_json::from_str(&body).unwrap();
            pages.push(page.users.iter().map(|user| user.id).collect());
            next = page.next;
        }
        assert_eq!(pages, [[1, 2], [3, 4]]);
    })
    .await;
}
