//! The properties that each fuzz target asserts for arbitrary bytes.
//!
//! `fuzz/targets/NAME.rs` passes libFuzzer's inputs to a function of this crate. `tests/it/formats` includes the same
//! files and passes every seed below `corpus/fuzz/NAME/`, so that a stable compiler exercises seeds and properties too.
//! A function returns if its properties hold, and panics otherwise. `fuzz/run NAME` fuzzes a target.
//!
//! The features let a target build only the crates that it needs. The tests include all of them.
#![allow(clippy::disallowed_macros, reason = "`derive(Arbitrary)` uses a thread-local")]

#[cfg(any(test, feature = "server"))]
pub mod acl;
pub mod aof_manifest;
#[cfg(any(test, feature = "redis"))]
pub mod backlog;
#[cfg(any(test, feature = "redis"))]
pub mod backup;
#[cfg(all(any(test, feature = "cluster"), target_os = "linux"))]
pub mod cluster;
#[cfg(any(test, feature = "redis"))]
pub mod commands;
#[cfg(any(test, feature = "server"))]
pub mod config;
#[cfg(any(test, feature = "redis"))]
pub mod data;
#[cfg(any(test, feature = "redis"))]
pub mod elements;
pub mod files;
pub mod index;
pub mod log;
pub mod manifest;
pub mod object;
#[cfg(any(test, feature = "redis"))]
pub mod psync;
#[cfg(all(any(test, feature = "cluster"), target_os = "linux"))]
pub mod raft;
#[cfg(any(test, feature = "redis"))]
pub mod rdb;
#[cfg(any(test, feature = "redis"))]
pub mod record;
#[cfg(all(any(test, feature = "cluster"), target_os = "linux"))]
pub mod replicated;
#[cfg(any(test, feature = "redis"))]
pub mod resp;
#[cfg(any(test, feature = "server"))]
pub mod resume;
#[cfg(any(test, feature = "server"))]
pub mod scratch;
#[cfg(any(test, feature = "server"))]
pub mod script;
#[cfg(any(test, feature = "server"))]
pub mod server;
pub mod table;
#[cfg(all(any(test, feature = "server"), target_os = "linux"))]
pub mod texts;
#[cfg(any(test, feature = "server"))]
pub mod tls;
pub mod typed;
pub mod values;
pub mod wal;

/// Asserts the properties of one target for any bytes.
pub type Check = fn(&[u8]);

/// Every target by name.
pub const TARGETS: &[(&str, Check)] = &[
    #[cfg(any(test, feature = "redis"))]
    ("resp_request", resp::request),
    ("wal_batch", wal::batch),
    ("aof_segment", log::segment),
    ("aof_index", index::footer),
    ("aof_manifest", aof_manifest::manifest),
    ("aof_object", object::object),
    ("sst_block", table::block),
    ("sst_filter", table::filter),
    ("sst_index", table::index),
    ("sst_footer", table::footer),
    ("sst_table", table::table),
    ("typed_key", typed::key),
    ("typed_shape", typed::shape),
    ("value_file", values::file),
    ("manifest", manifest::manifest),
    #[cfg(any(test, feature = "redis"))]
    ("backup_manifest", backup::manifest),
    #[cfg(any(test, feature = "redis"))]
    ("command_record", record::record),
    #[cfg(any(test, feature = "redis"))]
    ("command_log", commands::log),
    #[cfg(all(any(test, feature = "cluster"), target_os = "linux"))]
    ("raft_log", cluster::log),
    #[cfg(all(any(test, feature = "cluster"), target_os = "linux"))]
    ("cluster_entry", cluster::entry),
    #[cfg(all(any(test, feature = "cluster"), target_os = "linux"))]
    ("node_message", cluster::message),
    #[cfg(any(test, feature = "server"))]
    ("acl_rules", acl::rules),
    #[cfg(any(test, feature = "server"))]
    ("config", config::config),
    #[cfg(any(test, feature = "redis"))]
    ("rdb", rdb::rdb),
    #[cfg(any(test, feature = "redis"))]
    ("psync", psync::handshake),
    #[cfg(any(test, feature = "redis"))]
    ("command_args", data::arguments),
    #[cfg(any(test, feature = "redis"))]
    ("restore", data::restore),
    #[cfg(any(test, feature = "redis"))]
    ("json_document", data::json_document),
    #[cfg(any(test, feature = "redis"))]
    ("json_path", data::json_path),
    #[cfg(any(test, feature = "redis"))]
    ("json_cbor", data::json_cbor),
    #[cfg(any(test, feature = "redis"))]
    ("json_leaves", data::json_leaves),
    #[cfg(any(test, feature = "redis"))]
    ("bloom", data::bloom),
    #[cfg(any(test, feature = "redis"))]
    ("hyperloglog", data::hyperloglog),
    #[cfg(any(test, feature = "redis"))]
    ("master_stream", data::master),
    #[cfg(any(test, feature = "server"))]
    ("lua_json", script::json),
    #[cfg(any(test, feature = "server"))]
    ("lua_msgpack", script::msgpack),
    #[cfg(any(test, feature = "server"))]
    ("lua_struct", script::structs),
    #[cfg(any(test, feature = "server"))]
    ("lua_header", script::header),
    #[cfg(any(test, feature = "server"))]
    ("lua_library", script::library),
    #[cfg(any(test, feature = "server"))]
    ("lua_source", script::source),
    #[cfg(any(test, feature = "redis"))]
    ("backlog", backlog::backlog),
    #[cfg(any(test, feature = "redis"))]
    ("element", elements::element),
    ("small_files", files::small),
    ("damaged_engine", files::damaged),
    #[cfg(all(any(test, feature = "cluster"), target_os = "linux"))]
    ("node_request", cluster::request),
    #[cfg(all(any(test, feature = "cluster"), target_os = "linux"))]
    ("replicated_call", replicated::call),
    #[cfg(any(test, feature = "server"))]
    ("acl_file", acl::file),
    #[cfg(all(any(test, feature = "server"), target_os = "linux"))]
    ("cluster_texts", texts::cluster),
    #[cfg(all(any(test, feature = "server"), target_os = "linux"))]
    ("node_files", texts::node_files),
    #[cfg(any(test, feature = "server"))]
    ("tls_files", tls::files),
    #[cfg(any(test, feature = "server"))]
    ("resumed_connection", resume::formats),
    #[cfg(all(any(test, feature = "cluster"), target_os = "linux"))]
    ("raft_node", raft::node),
    #[cfg(all(any(test, feature = "cluster"), target_os = "linux"))]
    ("snapshot_part", raft::snapshot_part),
];
