//! An application's entity types, and the `main` of a process that hosts them.

use crate::{
    Effects, EntityType, Error, ErrorKind, HandlerError, Handlers, Invocation, Member, MemberOptions, State,
    TypeInfo, check_replay,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::signal::unix::{SignalKind, signal};

/// The entity types of an application.
#[derive(Clone, Default)]
#[must_use]
pub struct App {
    types: BTreeMap<String, Arc<dyn Handlers>>,
}

impl App {
    /// Creates an application without types.
    pub fn new() -> App {
        App::default()
    }

    /// Adds a type.
    ///
    /// # Panics
    ///
    /// If the application already has a type of that name.
    pub fn entity<S: State>(mut self, definition: EntityType<S>) -> App {
        let name = definition.info.name.clone();
        let previous = self.types.insert(name.clone(), Arc::new(definition));
        assert!(previous.is_none(), "the entity type {name} is defined twice");
        self
    }

    /// Hosts entities, with [`MemberOptions::from_env`] and after [`check_replay`]. On SIGTERM or Ctrl-C, it finishes its running
    /// steps, hands its shards to other members and returns. For other settings, pass the application to [`Member::run`].
    ///
    /// # Errors
    ///
    /// If the settings are invalid, the replay check fails, the controllers reject the member, or a failure is escalated past a root.
    pub async fn run(self) -> Result<(), Error> {
        let listen = |kind| {
            signal(kind).map_err(|error| {
                Error::new(
                    ErrorKind::Failed,
                    format!("cannot install a signal handler: {error}"),
                )
            })
        };
        let mut terminate = listen(SignalKind::terminate())?;
        let mut interrupt = listen(SignalKind::interrupt())?;
        let shutdown = async move {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        };
        let mut shutdown = std::pin::pin!(shutdown);
        let service = crate::member::service_from_env()?;
        let client = crate::member::client_from_env()?;
        tokio::select! {
            biased;
            () = &mut shutdown => return Ok(()),
            checked = check_replay(&client, &service, &self) => checked?,
        }
        let member = Member::new(MemberOptions::from_env_with(client, service).await?);
        member.run(Arc::new(self), shutdown).await
    }
}

#[tonic::async_trait]
impl Handlers for App {
    fn types(&self) -> Vec<TypeInfo> {
        self.types
            .values()
            .flat_map(|handlers| handlers.types())
            .collect()
    }

    fn methods(&self) -> Vec<String> {
        self.types
            .values()
            .flat_map(|handlers| handlers.methods())
            .collect()
    }

    fn is_durable(&self, kind: &str, method: &str) -> bool {
        self.types
            .get(kind)
            .is_some_and(|handlers| handlers.is_durable(kind, method))
    }

    fn blocks_when_parked(&self, kind: &str) -> Option<bool> {
        self.types.get(kind)?.blocks_when_parked(kind)
    }

    async fn invoke(&self, invocation: Invocation) -> Result<Effects, HandlerError> {
        let kind = invocation.entity.split('/').next().unwrap_or_default();
        match self.types.get(kind) {
            Some(handlers) => handlers.invoke(invocation).await,
            None => Err(HandlerError::Unimplemented(format!(
                "there is no entity type {kind}"
            ))),
        }
    }
}

#[tonic::async_trait]
impl<S: State> Handlers for EntityType<S> {
    fn types(&self) -> Vec<TypeInfo> {
        vec![self.info.clone()]
    }

    fn methods(&self) -> Vec<String> {
        self.method_names()
            .map(|method| format!("{}.{method}", self.info.name))
            .collect()
    }

    fn is_durable(&self, _: &str, method: &str) -> bool {
        self.durable.contains(method)
    }

    fn blocks_when_parked(&self, _: &str) -> Option<bool> {
        self.blocks_when_parked
    }

    async fn invoke(&self, invocation: Invocation) -> Result<Effects, HandlerError> {
        self.handle(invocation).await
    }
}
