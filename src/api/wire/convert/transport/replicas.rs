//! Converts the messages that find, create, check and remove replicas in `transport.proto`. Pure.

use quorate_base::types::shard::{HashAtPosition, RollingHash, ShardDescriptor};
use quorate_base::types::{ReplicaId, ShardId, Timestamp};

use crate::error::{Error, Result};
use crate::wire::convert::transport::raft::{position_of, position_out};
use crate::wire::convert::{cluster, decode_range, encode_range, required};
use crate::wire::proto::v1;
use crate::wire::request::{
    Check, CheckResult, CreateReplica, Creation, HashedRange, MembershipStatus, ReplicaName,
};

pub fn led_shards_out(shards: Vec<ShardDescriptor>) -> v1::FindLedShardsResponse {
    v1::FindLedShardsResponse { shards: shards.into_iter().map(cluster::shard_out).collect() }
}

pub fn led_shards_of(response: v1::FindLedShardsResponse) -> Result<Vec<ShardDescriptor>> {
    response.shards.into_iter().map(cluster::shard_of).collect()
}

pub fn create_replica_out(create: CreateReplica) -> v1::CreateReplicaRequest {
    v1::CreateReplicaRequest { shard: Some(cluster::shard_out(create.descriptor)), replica: create.replica.0 }
}

pub fn create_replica_of(request: v1::CreateReplicaRequest) -> Result<CreateReplica> {
    Ok(CreateReplica {
        descriptor: cluster::shard_of(required("shard", request.shard)?)?,
        replica: ReplicaId(request.replica),
    })
}

pub fn created_out(creation: Creation) -> v1::CreateReplicaResponse {
    let creation = match creation {
        Creation::Open => v1::Creation::Open,
        Creation::Removed => v1::Creation::Gone,
        Creation::NotYet => v1::Creation::NotYet,
    };
    v1::CreateReplicaResponse { creation: creation.into() }
}

pub fn created_of(response: v1::CreateReplicaResponse) -> Result<Creation> {
    match v1::Creation::try_from(response.creation) {
        Ok(v1::Creation::Open) => Ok(Creation::Open),
        Ok(v1::Creation::Gone) => Ok(Creation::Removed),
        Ok(v1::Creation::NotYet) => Ok(Creation::NotYet),
        Ok(v1::Creation::Unspecified) | Err(_) => {
            let reason = format!("{} is not a known Creation", response.creation);
            Err(Error::invalid("creation", reason))
        }
    }
}

pub fn membership_out(name: ReplicaName) -> v1::MembershipRequest {
    v1::MembershipRequest { shard: name.shard.0, replica: name.replica.0 }
}

pub fn membership_of(request: v1::MembershipRequest) -> ReplicaName {
    ReplicaName { shard: ShardId(request.shard), replica: ReplicaId(request.replica) }
}

pub fn standing_out(standing: MembershipStatus, shard: ShardDescriptor) -> v1::MembershipResponse {
    let (standing, absorbed) = match standing {
        MembershipStatus::Member => (v1::Standing::Member, Vec::new()),
        MembershipStatus::NotYet => (v1::Standing::NotYet, Vec::new()),
        MembershipStatus::NonMember => (v1::Standing::Stranger, Vec::new()),
        MembershipStatus::Absorbed(absorbed) => (v1::Standing::Absorbed, absorbed),
    };
    v1::MembershipResponse {
        standing: standing.into(),
        shard: Some(cluster::shard_out(shard)),
        absorbed: absorbed.into_iter().map(|shard| shard.0).collect(),
    }
}

pub fn standing_of(response: v1::MembershipResponse) -> Result<(MembershipStatus, ShardDescriptor)> {
    let standing = match v1::Standing::try_from(response.standing) {
        Ok(v1::Standing::Member) => MembershipStatus::Member,
        Ok(v1::Standing::NotYet) => MembershipStatus::NotYet,
        Ok(v1::Standing::Stranger) => MembershipStatus::NonMember,
        Ok(v1::Standing::Absorbed) => {
            let absorbed = response.absorbed.into_iter();
            MembershipStatus::Absorbed(absorbed.map(ShardId).collect())
        }
        Ok(v1::Standing::Unspecified) | Err(_) => {
            let reason = format!("{} is not a known MembershipStatus", response.standing);
            return Err(Error::invalid("standing", reason));
        }
    };
    let shard = cluster::shard_of(required("shard", response.shard)?)?;
    Ok((standing, shard))
}

pub fn left_out(name: ReplicaName) -> v1::ReplicaLeftRequest {
    v1::ReplicaLeftRequest { shard: name.shard.0, replica: name.replica.0 }
}

pub fn left_of(request: v1::ReplicaLeftRequest) -> ReplicaName {
    ReplicaName { shard: ShardId(request.shard), replica: ReplicaId(request.replica) }
}

pub fn check_out(name: ReplicaName, check: Check) -> v1::CheckReplicaRequest {
    use v1::check_replica_request as parts;
    let check = match check {
        Check::RollingHashes => parts::Check::Chains(parts::Chains {}),
        Check::RangeHash(hashed) => parts::Check::Portion(parts::Portion {
            range: Some(encode_range(hashed.range)),
            as_of: hashed.as_of.0,
            floor: hashed.floor.0,
        }),
        Check::Quarantine => parts::Check::Quarantine(parts::Quarantine {}),
    };
    v1::CheckReplicaRequest { shard: name.shard.0, replica: name.replica.0, check: Some(check) }
}

pub fn check_of(request: v1::CheckReplicaRequest) -> Result<(ReplicaName, Check)> {
    use v1::check_replica_request as parts;
    let check = match required("check", request.check)? {
        parts::Check::Chains(_) => Check::RollingHashes,
        parts::Check::Portion(hashed) => Check::RangeHash(HashedRange {
            range: decode_range("portion.range", required("portion.range", hashed.range)?)?,
            as_of: Timestamp(hashed.as_of),
            floor: Timestamp(hashed.floor),
        }),
        parts::Check::Quarantine(_) => Check::Quarantine,
    };
    let name = ReplicaName { shard: ShardId(request.shard), replica: ReplicaId(request.replica) };
    Ok((name, check))
}

pub fn checked_out(checked: CheckResult) -> v1::CheckReplicaResponse {
    use v1::check_replica_response as parts;
    let link = |link: HashAtPosition| parts::Link {
        position: Some(position_out(link.position)),
        chain: link.rolling_hash.0,
    };
    let checked = match checked {
        CheckResult::RollingHashes(links) => {
            parts::Checked::Chains(parts::Chains { links: links.into_iter().map(link).collect() })
        }
        CheckResult::RangeHash(hash) => parts::Checked::Portion(hash),
        CheckResult::Unreadable => parts::Checked::Unreadable(parts::Unreadable {}),
        CheckResult::Quarantined => parts::Checked::Quarantined(parts::Quarantined {}),
    };
    v1::CheckReplicaResponse { checked: Some(checked) }
}

pub fn checked_of(response: v1::CheckReplicaResponse) -> Result<CheckResult> {
    use v1::check_replica_response as parts;
    let link = |link: parts::Link| {
        Ok(HashAtPosition {
            position: position_of(required("links.position", link.position)?),
            rolling_hash: RollingHash(link.chain),
        })
    };
    Ok(match required("checked", response.checked)? {
        parts::Checked::Chains(rolling_hashes) => {
            CheckResult::RollingHashes(rolling_hashes.links.into_iter().map(link).collect::<Result<_>>()?)
        }
        parts::Checked::Portion(hash) => CheckResult::RangeHash(hash),
        parts::Checked::Unreadable(_) => CheckResult::Unreadable,
        parts::Checked::Quarantined(_) => CheckResult::Quarantined,
    })
}
