//! Selects a shard by its id or by a key that it contains.

use clap::Args;

use quorate_base::types::{Key, ShardId};
use quorate_client::admin::ClusterStatus;

use crate::commands::common::failure::Failure;
use crate::commands::common::text;
use crate::commands::data::keys::EncodingArgs;

/// The argument SHARD|KEY. Text that looks like a shard id is one, unless an option says that it is a key.
#[derive(Debug, Args)]
pub struct TargetArgs {
    /// Shard ID such as s5, or a key in the shard
    #[arg(value_name = "SHARD|KEY")]
    target: String,
    /// Treat the argument as a key, even if it looks like a shard ID
    #[arg(long)]
    key: bool,
    #[command(flatten)]
    encoding: EncodingArgs,
}

/// The parsed argument.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Target {
    Shard(ShardId),
    Key(Key),
}

impl TargetArgs {
    /// The selected shard, according to the nodes that answered.
    pub(crate) fn find(&self, cluster: &ClusterStatus) -> Result<ShardId, Failure> {
        find(cluster, &self.target()?)
    }

    /// Validates the argument before any request is sent.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        self.target().map(drop)
    }

    fn target(&self) -> Result<Target, Failure> {
        let digits = self.target.strip_prefix('s').unwrap_or_default();
        let is_id = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
        if !is_id || self.key || self.encoding.is_given() {
            let key = self.encoding.decode("KEY", &self.target)?;
            // An unset shell variable must not select the first shard.
            if key.is_empty() {
                return Err(Failure::bad_input(
                    "SHARD|KEY is empty; nothing was changed; give a shard such as s5, or a key in it",
                ));
            }
            return Ok(Target::Key(key));
        }
        let shard = text::decode_shard(&self.target);
        shard.map(Target::Shard).map_err(Failure::bad_input)
    }
}

/// Placement answers requests for unknown shards only after a delay, so unknown ids are refused here.
fn find(cluster: &ClusterStatus, target: &Target) -> Result<ShardId, Failure> {
    let shards = cluster.shards();
    let mut shards = shards.iter().map(|view| &view.shard);
    match target {
        Target::Key(key) => {
            let holder = shards.find(|shard| shard.range.contains(key));
            let missing = "no reachable node has the shard of this key";
            let holder = holder.ok_or_else(|| Failure::unreachable(missing))?;
            Ok(holder.id)
        }
        Target::Shard(id) => {
            let is_known = shards.any(|shard| shard.id == *id);
            match is_known || !cluster.silent.is_empty() {
                true => Ok(*id),
                false => Err(Failure::not_found(format!("shard {id} does not exist"))),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Typed {
        #[command(flatten)]
        args: TargetArgs,
    }

    fn target(words: &[&str]) -> Result<Target, String> {
        let typed = Typed::try_parse_from(["explain"].iter().chain(words)).unwrap();
        typed.args.target().map_err(|failure| failure.to_string())
    }

    #[test]
    fn text_that_looks_like_an_id_is_one_unless_an_option_says_otherwise() {
        let key = |bytes: &'static [u8]| Ok(Target::Key(Key::from_static(bytes)));
        assert_eq!(target(&["s5"]), Ok(Target::Shard(ShardId(5))));
        assert_eq!(target(&["s5", "--key"]), key(b"s5"));
        assert_eq!(target(&["5"]), key(b"5"));
        assert_eq!(target(&["s"]), key(b"s"));
        assert_eq!(target(&["s5x"]), key(b"s5x"));
        assert_eq!(target(&["s123", "--base64"]), key(&[0xb3, 0x5d, 0xb7]));
        assert!(target(&["s0"]).unwrap_err().contains("is not a shard id"));
        assert!(target(&["xy", "--hex"]).unwrap_err().contains("hex"));
        assert!(target(&[""]).unwrap_err().contains("is empty"));
    }
}
