//! Operator requests whose replies are not checked. They must not panic, hang, make a replica diverge, or interfere
//! with checked requests.
//!
//! Each row is sent on one connection. `;` separates requests, `_` stands for a space within an argument, and `#` for
//! the step number. To keep runs deterministic, replies must not depend on the host process, as `INFO server` and Lua
//! addresses do.

/// Requests for any server.
pub(super) const ANYWHERE: &[&str] = &[
    "PUBSUB CHANNELS;PUBSUB NUMSUB news;PUBSUB NUMPAT;PUBSUB SHARDCHANNELS",
    "MONITOR;DEBUG SLEEP 0.1",
    "CLIENT SETNAME c#;CLIENT GETNAME;CLIENT ID;CLIENT INFO;CLIENT LIST;CLIENT SETINFO lib-name x;CLIENT NO-EVICT on;CLIENT NO-TOUCH on",
    "CLIENT REPLY SKIP;PING;CLIENT REPLY OFF;PING;CLIENT REPLY ON;CLIENT KILL USER guest;CLIENT UNBLOCK 999999;ECHO #;TIME;QUIT",
    "CLIENT PAUSE 100 WRITE;GET due;SET due 3",
    "INFO clients stats replication keyspace commandstats errorstats persistence cluster latencystats;ROLE;LASTSAVE",
    "CONFIG SET slowlog-log-slower-than 0 latency-monitor-threshold 1;SLOWLOG GET 2;SLOWLOG LEN;SLOWLOG RESET",
    "LATENCY LATEST;LATENCY HISTORY fsync;LATENCY DOCTOR;LATENCY HISTOGRAM get;LATENCY GRAPH fsync;LATENCY RESET",
    "CONFIG GET *max*;CONFIG RESETSTAT;CONFIG SET no-such-setting 1;CONFIG SET timeout soon;CONFIG REWRITE",
    "CONFIG SET hash-max-listpack-entries 2 client-output-buffer-limit pubsub_1mb_0_0 maxmemory-clients 100mb",
    "COMMAND COUNT;COMMAND INFO get client;COMMAND DOCS set;COMMAND GETKEYS mset a 1;COMMAND LIST FILTERBY PATTERN zr*;NO-SUCH #",
    "ACL SETUSER guest on >guest ~{n}* &news +@read +eval +auth +publish (+set_~due);AUTH guest guest;GET key0;SET due 1;DEL due;PUBLISH x y",
    "ACL WHOAMI;ACL USERS;ACL LIST;ACL GETUSER guest;ACL CAT read;ACL DRYRUN guest GET key0;ACL LOG 2;ACL LOG RESET;ACL DELUSER guest",
    "EVAL return_cjson.decode(cjson.encode({a={1,2.5,'x',true},b=ARGV[1]})).b 0 #;EVAL return_cjson.decode('{') 0",
    "EVAL return_{cmsgpack.unpack(cmsgpack.pack(#,{1,'a'},{k=1.5})),struct.unpack('>Is',struct.pack('>Is',#,'a')),bit.band(#,7)} 0",
    "EVAL redis.setresp(3)_return_{redis.call('ping'),redis.sha1hex(redis.call('time')[1])} 0",
    "SCRIPT LOAD return_1;EVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 0;SCRIPT EXISTS 0;SCRIPT FLUSH;SCRIPT KILL",
    "FUNCTION LIST WITHCODE;FUNCTION DUMP;FUNCTION DELETE none;FUNCTION LOAD broken;FUNCTION KILL",
];

/// Requests for cluster nodes.
pub(super) const IN_CLUSTER: &[&str] = &[
    "CLUSTER INFO;CLUSTER NODES;CLUSTER SLOTS;CLUSTER SHARDS;CLUSTER MYID;CLUSTER LINKS;CLUSTER KEYSLOT key0",
    "CLUSTER COUNTKEYSINSLOT 3432;CLUSTER GETKEYSINSLOT 3432 2;CLUSTER FAILOVER;CLUSTER RESET;READONLY;ASKING;MSET a 1 b 2",
    "SENTINEL MASTERS;SENTINEL GET-MASTER-ADDR-BY-NAME mymaster;SENTINEL REPLICAS mymaster;SENTINEL SENTINELS mymaster",
    "GET key0;INCR a;GET key1;INCR b;GET key2;INCR c;GET key3;INCR d",
];

/// Requests for a server outside a cluster.
pub(super) const OUTSIDE_CLUSTER: &[&str] =
    &["DEBUG DIGEST;DEBUG OBJECT key0;DEBUG DIGEST-VALUE key0;DEBUG SET-ACTIVE-EXPIRE 1;DEBUG JMAP", "BGSAVE SCHEDULE"];
