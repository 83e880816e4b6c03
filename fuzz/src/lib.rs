//! The properties that each fuzz target asserts for arbitrary bytes.
//!
//! `fuzz/targets/NAME.rs` passes libFuzzer's inputs to a function of this crate. `tests/it/formats` includes the same files and passes
//! every seed below `corpus/fuzz/NAME/`, so that a stable compiler exercises seeds and properties too. A function returns if its properties
//! hold, and panics otherwise. `fuzz/run NAME` fuzzes a target.

pub mod acl;
pub mod backlog;
pub mod backup;
#[cfg(target_os = "linux")]
pub mod cluster;
pub mod commands;
pub mod config;
pub mod data;
pub mod elements;
pub mod files;
pub mod index;
pub mod life;
pub mod log;
pub mod manifest;
pub mod object;
pub mod psync;
#[cfg(target_os = "linux")]
pub mod raft;
pub mod rdb;
pub mod record;
pub mod replicated;
pub mod resp;
pub mod scratch;
pub mod script;
pub mod server;
pub mod table;
#[cfg(target_os = "linux")]
pub mod texts;
pub mod tls;
pub mod values;
pub mod wal;

/// Asserts the properties of one target for any bytes.
pub type Check = fn(&[u8]);

/// Every target by name.
pub const TARGETS: &[(&str, Check)] = &[
    ("resp_request", resp::request),
    ("wal_batch", wal::batch),
    ("aof_segment", log::segment),
    ("aof_index", index::footer),
    ("aof_manifest", life::manifest),
    ("aof_object", object::object),
    ("sst_block", table::block),
    ("sst_filter", table::filter),
    ("sst_index", table::index),
    ("sst_footer", table::footer),
    ("sst_table", table::table),
    ("value_file", values::file),
    ("manifest", manifest::manifest),
    ("backup_manifest", backup::manifest),
    ("command_record", record::record),
    ("command_log", commands::log),
    #[cfg(target_os = "linux")]
    ("raft_log", cluster::log),
    #[cfg(target_os = "linux")]
    ("cluster_entry", cluster::entry),
    #[cfg(target_os = "linux")]
    ("node_message", cluster::message),
    ("acl_rules", acl::rules),
    ("config", config::config),
    ("rdb", rdb::rdb),
    ("psync", psync::handshake),
    ("command_args", data::arguments),
    ("restore", data::restore),
    ("json_document", data::json_document),
    ("json_path", data::json_path),
    ("json_cbor", data::json_cbor),
    ("json_leaves", data::json_leaves),
    ("bloom", data::bloom),
    ("hyperloglog", data::hyperloglog),
    ("master_stream", data::master),
    ("lua_json", script::json),
    ("lua_msgpack", script::msgpack),
    ("lua_struct", script::structs),
    ("lua_header", script::header),
    ("backlog", backlog::backlog),
    ("element", elements::element),
    ("small_files", files::small),
    ("damaged_engine", files::damaged),
    #[cfg(target_os = "linux")]
    ("node_request", cluster::request),
    ("replicated_call", replicated::call),
    ("acl_file", acl::file),
    #[cfg(target_os = "linux")]
    ("cluster_texts", texts::cluster),
    #[cfg(target_os = "linux")]
    ("node_files", texts::node_files),
    ("tls_files", tls::files),
    #[cfg(target_os = "linux")]
    ("raft_node", raft::node),
    #[cfg(target_os = "linux")]
    ("snapshot_part", raft::snapshot_part),
];
