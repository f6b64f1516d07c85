//! The query parameters with which a request says which object, in which state, it means.

use pool_api::PoolClient;
use pool_catalog::api::{ObjectName, Precondition, Revision};
use pool_catalog::{ErrorKind, PoolResult};

use super::endpoint::{Call, Endpoint, ParameterKind};

impl Endpoint {
    /// Adds the parameters for [`Call::preconditions`].
    pub fn conditional(self) -> Endpoint {
        self.with("id", ParameterKind::Name, "Change nothing and fail, unless the object has this `id`")
            .versioned()
    }

    /// The same for an object that has no ID.
    pub fn versioned(self) -> Endpoint {
        self.with(
            "version",
            ParameterKind::Name,
            "Change nothing and fail, unless the object has this `version`",
        )
    }

    /// Adds the parameter for [`Call::volume_preconditions`].
    pub fn with_volume_ids(self) -> Endpoint {
        let description =
            "Change nothing and fail, unless `volumes` have these IDs, in their order and with commas";
        self.with("ids", ParameterKind::Text, description)
    }
}

impl Call {
    /// What the request expects of `object`.
    pub fn preconditions(&self, object: ObjectName) -> Vec<Precondition> {
        let [id, version] = ["id", "version"].map(|name| self.optional(name).map(str::to_owned));
        let expected = Revision { id, version };

        Vec::from_iter((expected != Revision::default()).then_some(Precondition { object, expected }))
    }

    /// A client whose edits fail unless `object` is what the request expects.
    pub fn client_for(&self, object: ObjectName) -> PoolClient {
        self.client.expecting(self.preconditions(object))
    }

    /// The same for the source of a new volume.
    pub fn client_for_source(&self, source: Option<&str>) -> PoolResult<PoolClient> {
        match source {
            Some(source) => Ok(self.client_for(ObjectName::of_source(source))),
            None if self.optional("id").or(self.optional("version")).is_none() => Ok(self.client.clone()),
            None => Err(ErrorKind::Invalid.error("id and version need a source")),
        }
    }

    /// What the request expects of the volumes that its body lists.
    pub fn volume_preconditions(&self, volumes: &[String]) -> PoolResult<Vec<Precondition>> {
        let Some(ids) = self.optional("ids") else { return Ok(Vec::new()) };
        if ids.split(',').count() != volumes.len() {
            return Err(ErrorKind::Invalid.error("invalid ids: expected one for each volume"));
        }

        let precondition = |(name, id): (&String, &str)| Precondition {
            object: ObjectName::Volume(name.clone()),
            expected: Revision { id: Some(id.to_owned()), version: None },
        };
        Ok(volumes.iter().zip(ids.split(',')).map(precondition).collect())
    }
}
