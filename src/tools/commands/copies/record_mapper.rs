//! Maps imported records to their stored keys, and creates the keyspaces that the file defines.

use quorate_base::types::keyspace::{Definition, ETCD_KEYSPACE, Keyspace, KeyspaceName};
use quorate_base::types::overview::Arrangement;

use crate::commands::common::context::Context;
use crate::commands::common::failure::{EXIT_NOT_FOUND, Failure};
use crate::commands::common::records::{Line, Record};
use crate::commands::copies::etcd_import::EtcdImport;
use crate::commands::copies::keyspace_map;
use crate::commands::copies::keyspace_map::KeyspaceMap;

/// The keyspaces of the cluster, as an import needs them.
pub struct RecordMapper {
    /// The keyspace given with `--keyspace`.
    within: Option<Keyspace>,
    /// `None` until a line needs a keyspace, so that other imports work without placement.
    known: Option<KeyspaceMap>,
    /// The keys of etcd clients.
    pub etcd: EtcdImport,
    is_dry_run: bool,
}

impl RecordMapper {
    /// Loads the keyspace given with `--keyspace`, which must exist.
    pub async fn start(
        name: Option<&KeyspaceName>,
        etcd: EtcdImport,
        context: &Context,
    ) -> Result<RecordMapper, Failure> {
        let within = match name {
            Some(name) => Some(keyspace_named(name, context).await?),
            None => None,
        };
        Ok(RecordMapper { within, known: None, etcd, is_dry_run: false })
    }

    /// From now on, mapping changes nothing in the cluster.
    pub fn set_dry_run(&mut self) {
        self.is_dry_run = true;
        self.etcd.set_dry_run();
    }

    pub fn within(&self) -> Option<&Keyspace> {
        self.within.as_ref()
    }

    /// Returns the record of a line with its stored key, or `None` if it is left out. If the line defines a keyspace,
    /// creates the keyspace and returns `None`.
    pub async fn map_line(&mut self, line: Line, context: &Context) -> Result<Option<Record>, Failure> {
        let needs_keyspaces = match &line {
            Line::Keyspace(_) => true,
            Line::Record(record) => record.hash_keyspace.is_some(),
        };
        if self.known.is_none() && needs_keyspaces {
            self.known = Some(KeyspaceMap::new(context.admin()?.keyspaces(None).await?));
        }
        match line {
            Line::Keyspace(keyspace) => self.define(keyspace, context).await.map(|()| None),
            Line::Record(record) => {
                let none = KeyspaceMap::default();
                let known = self.known.as_ref().unwrap_or(&none);
                let stored = known.stored(record, self.within.as_ref()).map_err(Failure::bad_input)?;
                Ok(self.etcd.takes(&stored.key, &stored.value).await?.then_some(stored))
            }
        }
    }

    async fn define(&mut self, keyspace: Keyspace, context: &Context) -> Result<(), Failure> {
        if self.within.is_some() {
            let reason = "the file contains definitions of keyspaces; import it without --keyspace, or export it with --without-keyspaces";
            return Err(Failure::bad_input(reason));
        }
        if self.etcd.is_left_out() && keyspace.is_for_etcd() {
            return Ok(());
        }
        let name = keyspace.name.clone();
        let known = self.known.as_ref();
        if let Some(there) = known.and_then(|known| known.named(&name)) {
            return match keyspace_map::has_same_layout(there, &keyspace) {
                true => Ok(()),
                false => Err(Failure::bad_input(keyspace_map::other_layout(&name))),
            };
        }
        if self.is_dry_run {
            context.note(&format!("would create keyspace {name}"));
            self.known.get_or_insert_default().insert(keyspace);
            return Ok(());
        }

        let admin = context.admin()?;
        let create = Arrangement::CreateKeyspace(keyspace);
        let created = admin.arrange(create, None).await;
        created.map_err(|error| Failure::from(error).with_context(format!("create keyspace {name}")))?;
        context.environment.notify(format!("created keyspace {name}"));
        self.known = Some(KeyspaceMap::new(admin.keyspaces(None).await?));
        Ok(())
    }
}

/// Loads a keyspace. If it does not exist, the error says how to create it.
pub async fn keyspace_named(name: &KeyspaceName, context: &Context) -> Result<Keyspace, Failure> {
    let keyspaces: Vec<Definition> = context.admin()?.keyspaces(None).await?;
    if keyspaces.iter().any(|known| known.retired && known.keyspace.name == *name) {
        return Err(Failure::not_found(format!(
            "keyspace {name} was deleted, and its name is not used again; nothing was changed; choose another one"
        )));
    }
    let known = KeyspaceMap::new(keyspaces);
    known.named(name).cloned().ok_or_else(|| {
        let etcd = if name.as_str() == ETCD_KEYSPACE { " --etcd" } else { "" };
        let create = context.command(&format!("keyspace create {name}{etcd}"), &[]);
        let reason = format!("keyspace {name} does not exist; nothing was changed; to create it: {create}");
        Failure::new(EXIT_NOT_FOUND, reason)
    })
}
