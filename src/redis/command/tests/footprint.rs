//! Compares the memory footprint of collections with Redis 8.8.

use super::*;

#[test]
fn elements_use_at_most_twice_as_much_memory_as_in_redis() {
    for (request, len, bytes_in_redis) in [
        ("RPUSH k #", 3000, 6),
        ("XADD k #-0 sensor 17 temperature #", 1500, 14),
        ("HSET k # #", 300, 10),
        ("SADD k #", 300, 5),
        ("SADD k #", 1500, 29),
        ("ZADD k # #", 100, 11),
        ("ZADD k # #", 1000, 67),
    ] {
        let store = Arc::new(MemoryStore::new().in_place());
        let mut client = Client::new(store.clone());
        let empty = store.held_bytes();
        let requests: Vec<_> = (0..len).map(|at| words(&request.replace('#', &(70_000 + at).to_string()))).collect();
        client.batch(&requests);
        let bytes_per_element = (store.held_bytes() - empty) / len;
        assert!(
            bytes_per_element <= 2 * bytes_in_redis,
            "{bytes_per_element} bytes per element after {len} calls to {request}"
        );
    }
}

#[test]
fn entries_in_memory_keep_their_own_field_names() {
    let mut clients = [memory(), Client::new(Arc::new(MemoryStore::new()))];
    let requests = "XADD s 1 a 1 b 2, XADD s 2 a 3, XADD s 3 a 4 b 5 c 6, XADD s 4 b 7 a 8, XADD s 5 a 9 b 0, XGROUP CREATE s g 0, \
        XREADGROUP GROUP g c STREAMS s >, XDEL s 1, XCLAIM s g d 0 4 5, COPY s t, DUMP t, XTRIM s MINID 4, XRANGE s - +, XTRIM s MAXLEN 0, \
        XADD s 6 c 1, XADD s 7 a 1 b 2, XREVRANGE s + -";
    for request in requests.split(", ") {
        let [in_place_reply, overlay_reply] = clients.each_mut().map(|client| client.batch(&[words(request)]));
        assert!(in_place_reply == overlay_reply && !in_place_reply[0].starts_with(b"-"), "{request}");
        assert_eq!(clients[0].databases.check().unwrap(), [""; 0]);
    }
}
