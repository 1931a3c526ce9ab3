//! Turns the files below `proto/quorate` and `proto/etcd` into the Rust code in `src/api/generated`, which is part of the repository, so
//! that building Quorate needs no code generator. Run it after each change of a `.proto` file:
//!
//! ```text
//! cargo run --manifest-path proto/generate/Cargo.toml
//! ```
//!
//! `checksums` lists the SHA-256 of every source and result, so that a test notices when they do not match.

use std::error::Error;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use protox::prost::Message;
use sha2::Digest;
use sha2::Sha256;
use tonic_prost_build::FileDescriptorSet;

/// The file whose services nodes offer each other.
const BETWEEN_NODES_FILE: &str = "quorate/v1/transport.proto";
const FILES: [&str; 6] = ["kv", "cluster", "admin", "placement", "transport", "error"];
/// The files of the etcd API with their packages, and the names of the results.
const ETCD_FILES: [(&str, &str, &str); 3] = [
    ("etcd/rpc.proto", "etcdserverpb", "etcd"),
    ("etcd/lock.proto", "v3lockpb", "etcd_lock"),
    ("etcd/election.proto", "v3electionpb", "etcd_election"),
];
/// Bytes of the descriptors on one line.
const LINE_BYTES: usize = 48;

fn main() -> Result<(), Box<dyn Error>> {
    let proto = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let generated = proto.join("../src/api/generated");
    let files = FILES.map(|name| format!("quorate/v1/{name}.proto"));
    let mut descriptors: FileDescriptorSet = protox::compile(files, [&proto])?;
    keep_only_comments(&mut descriptors);
    fs::create_dir_all(&generated)?;
    fs::write(
        generated.join("descriptors.rs"),
        byte_string(&descriptors.encode_to_vec()),
    )?;
    let (messages, between_nodes) = split(descriptors);
    // Keys and values are slices of the received buffer, not copies of it.
    let configured = tonic_prost_build::configure()
        .bytes(".")
        // A list of empty samples must not take much more memory than its message.
        .boxed(".quorate.v1.HistorySample.large_writes")
        .boxed(".quorate.v1.HistorySample.large_write_waits")
        .codec_path("crate::wire::codec::BoundedCodec");
    write_code(
        // A node decodes the requests of a batch one by one.
        configured
            .clone()
            .extern_path(".quorate.v1.RequestBatch", "crate::wire::batch::RequestBatch"),
        messages,
        ("quorate.v1", &generated.join("messages.rs")),
    )?;
    for (file, package, name) in ETCD_FILES {
        let configured = match package {
            "etcdserverpb" => configured.clone(),
            _importing => configured
                .clone()
                .extern_path(".etcdserverpb", "crate::wire::proto::etcd"),
        };
        let path = generated.join(format!("{name}.rs"));
        let compiled = protox::compile([file], [&proto])?;
        write_code(configured, compiled, (package, &path))?;
    }
    let etcd = ETCD_FILES.map(|(file, _, _)| file);
    let mut descriptors = protox::compile(etcd, [&proto])?;
    for file in &mut descriptors.file {
        file.source_code_info = None;
    }
    fs::write(
        generated.join("etcd_descriptors.rs"),
        byte_string(&descriptors.encode_to_vec()),
    )?;
    let configured =
        tonic_prost_build::configure().codec_path("crate::wire::checked::CheckedCodec");
    write_code(
        configured,
        between_nodes,
        ("quorate.v1", &generated.join("between_nodes.rs")),
    )?;
    let sources = FILES.map(|name| format!("quorate/v1/{name}.proto"));
    let sources = sources.into_iter().chain(ETCD_FILES.map(|(file, _, _)| file.to_owned()));
    let results = [
        "descriptors",
        "messages",
        "between_nodes",
        "etcd_descriptors",
    ];
    let results = results.into_iter().chain(ETCD_FILES.map(|(_, _, name)| name));
    let results = results.map(|name| format!("../src/api/generated/{name}.rs"));
    let lines = sources.chain(results).map(|file| {
        let hash = Sha256::digest(fs::read(proto.join(&file))?);
        let hash: String = hash.iter().map(|byte| format!("{byte:02x}")).collect();
        Ok(format!("{hash}  {file}\n"))
    });
    let lines = lines.collect::<std::io::Result<String>>()?;
    fs::write(generated.join("checksums"), lines)?;
    Ok(())
}

fn write_code(
    configured: tonic_prost_build::Builder,
    descriptors: FileDescriptorSet,
    (package, path): (&str, &Path),
) -> Result<(), Box<dyn Error>> {
    let directory = path.with_extension("new");
    fs::create_dir_all(&directory)?;
    configured.out_dir(&directory).compile_fds(descriptors)?;
    fs::rename(directory.join(format!("{package}.rs")), path)?;
    fs::remove_dir_all(directory)?;
    Ok(())
}

/// Of the places in the source files, server reflection shows those with comments.
fn keep_only_comments(descriptors: &mut FileDescriptorSet) {
    let files = descriptors.file.iter_mut();
    for source in files.filter_map(|file| file.source_code_info.as_mut()) {
        source
            .location
            .retain(|location| location.leading_comments.is_some());
    }
}

/// All messages and the services for clients, and the services between nodes alone: their messages have a checksum.
fn split(whole: FileDescriptorSet) -> (FileDescriptorSet, FileDescriptorSet) {
    let (mut messages, mut between_nodes) = (whole.clone(), whole);
    let is_between_nodes = |name: Option<&str>| name == Some(BETWEEN_NODES_FILE);
    for file in &mut messages.file {
        if is_between_nodes(file.name.as_deref()) {
            file.service.clear();
        }
    }
    between_nodes
        .file
        .retain(|file| is_between_nodes(file.name.as_deref()));
    for file in &mut between_nodes.file {
        file.message_type.clear();
        file.enum_type.clear();
        file.dependency.clear();
    }
    (messages, between_nodes)
}

/// The bytes as an expression of Rust.
fn byte_string(bytes: &[u8]) -> String {
    let mut text = "b\"".to_owned();
    for line in bytes.chunks(LINE_BYTES) {
        text.push_str("\\\n");
        for byte in line {
            match byte {
                // White space at the start of a line would be skipped.
                b' ' => text.push_str("\\x20"),
                byte => write!(text, "{}", byte.escape_ascii()).expect("a string takes all text"),
            }
        }
    }
    text + "\"\n"
}
