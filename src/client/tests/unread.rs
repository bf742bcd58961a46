//! Tests with streams that the caller does not read.

use tokio::net::TcpStream;

use super::*;

const KEY: &str = "a key that is looked for";

/// Reads until `wanted` has been received.
async fn read_until(socket: &mut TcpStream, wanted: &[u8]) {
    let mut read = Vec::new();
    while !read.windows(wanted.len()).any(|part| part == wanted) {
        assert!(socket.read_buf(&mut read).await.unwrap() > 0, "the client has gone");
    }
}

#[tokio::test]
async fn streams_for_slow_readers_do_not_hold_up_each_other() {
    // Eight such messages would exhaust the connection window that is meant for fast readers.
    let long = pb::SnapshotResponse { blob: vec![0; 9 << 20].into(), ..Default::default() };
    let long = frame::encoded(&long);
    let server = Server::start(None, move |_| Answer::Messages(vec![long.clone()])).await;
    let dialer = Dialer::new(unhurried()).unwrap().for_slow_readers();
    let client = Client::new(dialer, vec![server.endpoint()]);
    let mut unread = Vec::new();
    for _ in 0..8 {
        let begun = client.pass(methods::SNAPSHOT.into(), &HeaderMap::new()).await.unwrap();
        let RawCall { mut send, response, open } = begun;
        send.send_data(frame::encoded(&pb::SnapshotRequest {}), true).unwrap();
        // Once the response headers arrive, the server is already sending the message.
        unread.push((response.await.unwrap(), open));
    }
    let mut stream = client.stream(methods::SNAPSHOT).await.unwrap();
    stream.send_message(&pb::SnapshotRequest {}).unwrap();
    stream.finish();
    let read = tokio::time::timeout(TIMEOUT, stream.message()).await;
    assert_eq!(read.unwrap().unwrap().unwrap().blob.len(), 9 << 20);
}

#[tokio::test]
async fn many_short_messages_can_wait() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = listener.local_addr().unwrap().to_string().parse().unwrap();
    let server = tokio::spawn(async move {
        let (mut socket, _) = listener.accept().await.unwrap();
        socket.write_all(SETTINGS).await.unwrap();
        read_until(&mut socket, KEY.as_bytes()).await;
        // The client's window stays small until its SETTINGS are acknowledged.
        let mut bytes = b"\0\0\0\x04\x01\0\0\0\0".to_vec();
        // Send the status 200, many empty messages, and a ping.
        bytes.extend(b"\0\0\x01\x01\x04\0\0\0\x01\x88");
        for _ in 0..200_000 {
            bytes.extend(b"\0\0\x05\0\0\0\0\0\x01\0\0\0\0\0");
        }
        bytes.extend(b"\0\0\x08\x06\0\0\0\0\0the last");
        socket.write_all(&bytes).await.unwrap();
        read_until(&mut socket, b"\0\0\x08\x06\x01\0\0\0\0the last").await;
        socket
    });
    let client = Client::new(Dialer::new(unhurried()).unwrap(), vec![endpoint]);
    let mut stream = client.stream(methods::WATCH).await.unwrap();
    let request = pb::RangeRequest { key: KEY.into(), ..Default::default() };
    stream.send(frame::encoded(&request)).unwrap();
    let _open = server.await.unwrap();
    assert_eq!(stream.next().await.unwrap(), "");
}
