//! A retry never runs twice. Each test sends a write, lets another client change the same thing, and repeats the
//! write. `retries` covers the other RPCs that carry a session, and failovers.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::native::{client, wait_voter};
use e2e::raw::RawClient;
use e2e::{Cluster, fake_agent, until};
use holdfast_client::{
    Client, NewNamespace, NewSnapshot, NodeId, PartitionId, ServiceName, SnapshotSetId, v1,
};
use tonic::Code;

const TIMEOUT: Duration = Duration::from_secs(60);

pub fn spec(command: &str) -> v1::Spec {
    v1::Spec {
        launch: Some(v1::Launch {
            command: vec![command.to_owned()],
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// A client that numbers its own writes.
struct Sender {
    raw: RawClient,
    session: v1::Session,
}

impl Sender {
    async fn new(cluster: &Cluster) -> Result<Sender> {
        let client_id = client(cluster)?.open_session().await?.client_id;
        Ok(Sender {
            raw: RawClient::connect(&cluster.nodes[0].client).await?,
            session: v1::Session { client_id, seq: 0 },
        })
    }

    /// Sends a new write, runs `interfere`, and sends the write again. Returns both responses. A streaming RPC is
    /// read to its end, and its response is its last message.
    async fn send_twice<Q, A>(
        &mut self,
        path: &'static str,
        request: impl FnOnce(Option<v1::Session>) -> Q,
        interfere: impl AsyncFnOnce(&A) -> Result<()>,
    ) -> Result<(A, A)>
    where
        Q: prost::Message + Clone + 'static,
        A: prost::Message + Default + 'static,
    {
        self.session.seq += 1;
        let request = request(Some(self.session));
        let mut send = async || {
            let mut responses = self
                .raw
                .stream(path, futures::stream::iter([request.clone()]))
                .await?;
            let mut last = A::default();
            while let Some(response) = responses.message().await? {
                last = response;
            }
            anyhow::Ok(last)
        };
        let first = send().await.context(path)?;
        interfere(&first).await.with_context(|| format!("after {path}"))?;
        let second = send().await.with_context(|| format!("the retry of {path}"))?;
        Ok((first, second))
    }

    /// Like [`Sender::send_twice`], and checks that the retry has the first response and leaves the service as it
    /// is.
    async fn assert_deduplicated<Q, A>(
        &mut self,
        (api, service): (&Client, &ServiceName),
        path: &'static str,
        request: impl FnOnce(Option<v1::Session>) -> Q,
        interfere: impl AsyncFnOnce() -> Result<()>,
    ) -> Result<()>
    where
        Q: prost::Message + Clone + 'static,
        A: prost::Message + Default + PartialEq + std::fmt::Debug + 'static,
    {
        let mut revision = 0;
        let interfere = async |_: &A| {
            interfere().await?;
            revision = api.service(service).await?.revision;
            Ok(())
        };
        let (first, second) = self.send_twice(path, request, interfere).await?;
        assert_eq!(first, second, "{path}");
        assert_eq!(
            api.service(service).await?.revision,
            revision,
            "{path} was applied twice"
        );
        Ok(())
    }
}

/// An external service changes only when the test changes it.
fn apply(command: &str, session: Option<v1::Session>) -> v1::ApplyServiceRequest {
    v1::ApplyServiceRequest {
        name: "web".into(),
        spec: Some(v1::Spec {
            external: true,
            ..spec(command)
        }),
        session,
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn service_writes_are_deduplicated() -> Result<()> {
    let cluster = Cluster::start(3, 2).await?;
    let api = client(&cluster)?;
    let mut sender = Sender::new(&cluster).await?;
    let web = ServiceName::new("default", "web");
    let target = (&api, &web);
    let name = || "web".to_owned();
    for command in ["created", "updated"] {
        let other = async || Ok(api.apply_service(apply("other", None)).await.map(drop)?);
        let path = "/holdfast.v1.Services/Apply";
        let request = |session| apply(command, session);
        sender
            .assert_deduplicated::<_, v1::ApplyServiceResponse>(target, path, request, other)
            .await?;
    }
    let scale = |session| v1::ScaleServiceRequest {
        name: name(),
        instances: Some(2),
        session,
        ..Default::default()
    };
    let other = async || Ok(api.scale_service(&web, Some(5)).await.map(drop)?);
    sender
        .assert_deduplicated::<_, v1::ServiceResponse>(target, "/holdfast.v1.Services/Scale", scale, other)
        .await?;
    let desired = v1::Desired::Paused.into();
    let pause = |session| v1::WantServiceRequest {
        name: name(),
        desired,
        session,
        ..Default::default()
    };
    let other = async || {
        Ok(api
            .set_service_state(&web, v1::Desired::Running)
            .await
            .map(drop)?)
    };
    sender
        .assert_deduplicated::<_, v1::ServiceResponse>(target, "/holdfast.v1.Services/Want", pause, other)
        .await?;
    owner_writes_are_deduplicated(&mut sender, &api, &web).await?;
    cluster.assert_replicas_equal().await
}

async fn owner_writes_are_deduplicated(sender: &mut Sender, api: &Client, web: &ServiceName) -> Result<()> {
    let target = (api, web);
    let name = || "web".to_owned();
    let nothing = async || Ok(());
    let epoch = api.claim_service(web, "owner", 0).await?;
    let step = Some(v1::Step {
        epoch,
        generation: api.service(web).await?.service.context("no service")?.generation,
        status: Some(v1::ServiceStatus {
            good: 1,
            ..Default::default()
        }),
        instances: vec![v1::Instance {
            version: 1,
            ..Default::default()
        }],
        ..Default::default()
    });
    let step = |session| v1::StepRequest {
        name: name(),
        step,
        session,
        ..Default::default()
    };
    sender
        .assert_deduplicated::<_, v1::ServiceResponse>(target, "/holdfast.v1.Services/Step", step, nothing)
        .await?;
    let rollback = |session| v1::RollbackServiceRequest {
        name: name(),
        session,
        ..Default::default()
    };
    let path = "/holdfast.v1.Services/Rollback";
    sender
        .assert_deduplicated::<_, v1::ServiceResponse>(target, path, rollback, nothing)
        .await?;
    let instance = 1;
    let wish = v1::Wish::Offline.into();
    let stop = |session| v1::WantInstanceRequest {
        name: name(),
        instance,
        wish,
        session,
        ..Default::default()
    };
    let other = async || {
        Ok(api
            .set_instance_state(web, instance, v1::Wish::Same)
            .await
            .map(drop)?)
    };
    sender
        .assert_deduplicated::<_, v1::ServiceResponse>(target, "/holdfast.v1.Instances/Want", stop, other)
        .await?;
    let remove = |session| v1::RemoveInstanceRequest {
        name: name(),
        instance,
        session,
        ..Default::default()
    };
    let other = async || Ok(api.scale_service(web, Some(9)).await.map(drop)?);
    sender
        .assert_deduplicated::<_, v1::ServiceResponse>(target, "/holdfast.v1.Instances/Remove", remove, other)
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn session_in_metadata_deduplicates_a_job_without_a_token() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    client(&cluster)?.apply_service(apply("worker", None)).await?;
    let mut jobs =
        v1::jobs_client::JobsClient::connect(format!("http://{}", cluster.nodes[0].client)).await?;
    let mut submit = async |session: &'static str| {
        let mut request = tonic::Request::new(v1::SubmitJobRequest {
            name: "web".into(),
            ..Default::default()
        });
        let value = tonic::metadata::MetadataValue::from_static(session);
        request
            .metadata_mut()
            .insert(holdfast_client::metadata::SESSION, value);
        jobs.submit(request)
            .await
            .map(|job| job.get_ref().id)
            .map_err(|status| status.code())
    };
    let results = [
        submit("7/1").await,
        submit("7/2").await,
        submit("7/1").await,
        submit("7").await,
    ];
    assert_eq!(results, [Ok(1), Ok(2), Ok(1), Err(Code::InvalidArgument)]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn retried_deletion_spares_a_new_service_of_the_same_name() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let api = client(&cluster)?;
    let mut sender = Sender::new(&cluster).await?;
    let web = ServiceName::new("default", "web");
    let create = v1::ApplyServiceRequest {
        spec: Some(spec("serve")),
        ..apply("", None)
    };
    for recreate in [false, true] {
        api.apply_service(create.clone()).await?;
        let desired = v1::Desired::Deleted.into();
        let delete = |session| v1::WantServiceRequest {
            name: "web".into(),
            desired,
            session,
            ..Default::default()
        };
        let interfere = async |_: &v1::ServiceResponse| {
            let gone = || async { Ok(api.services("").await?.is_empty().then_some(())) };
            until("the service is deleted", TIMEOUT, gone).await?;
            if recreate {
                api.apply_service(create.clone()).await?;
            }
            Ok(())
        };
        sender
            .send_twice("/holdfast.v1.Services/Want", delete, interfere)
            .await?;
    }
    let service = api.service(&web).await?.service.context("no service")?;
    assert_eq!(service.desired(), v1::Desired::Running);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn host_and_namespace_writes_are_deduplicated() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let api = client(&cluster)?;
    let mut sender = Sender::new(&cluster).await?;
    let attach = async || {
        let messages = fake_agent::outbound(fake_agent::hello("host", 1), futures::stream::empty());
        api.attach_host(messages).await?.next().await?;
        anyhow::Ok(api.hosts().await?.first().context("no host")?.id)
    };
    let host = attach().await?;
    let drain = |session| v1::SetHostLeavingRequest {
        host,
        leaving: true,
        session,
    };
    let other = async |_: &v1::Host| Ok(api.set_host_draining(host, false).await.map(drop)?);
    sender
        .send_twice("/holdfast.v1.Agents/SetLeaving", drain, other)
        .await?;
    assert!(!api.hosts().await?[0].leaving);
    let other = async |_: &v1::HostResponse| attach().await.map(drop);
    sender
        .send_twice(
            "/holdfast.v1.Agents/Remove",
            |session| v1::HostRequest { host, session },
            other,
        )
        .await?;
    assert_eq!(api.hosts().await?.len(), 1);

    let create = async || Ok(api.put_namespace(NewNamespace::named("team")).await.map(drop)?);
    create().await?;
    let delete = |session| v1::DeleteNamespaceRequest {
        name: "team".into(),
        session,
    };
    let other = async |_: &v1::DeleteNamespaceResponse| create().await;
    let (first, second) = sender
        .send_twice("/holdfast.v1.Cluster/DeleteNamespace", delete, other)
        .await?;
    assert_eq!((first.id, api.namespaces().await?.len()), (second.id, 2));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_writes_are_deduplicated() -> Result<()> {
    let cluster = Cluster::start(1, 1).await?;
    let api = client(&cluster)?;
    let mut sender = Sender::new(&cluster).await?;
    let mut updates = api.create_snapshot(NewSnapshot::default()).await?;
    let mut job = v1::SnapshotJob::default();
    while let Some(update) = updates.next().await? {
        job = update;
    }
    let set = job.set;
    let cancel = |session| v1::SnapshotJobRequest { job: job.id, session };
    let nothing = async |_: &v1::SnapshotJob| Ok(());
    let (first, second) = sender
        .send_twice("/holdfast.v1.Snapshots/CancelJob", cancel, nothing)
        .await?;
    assert_eq!((first.id, first.state), (second.id, second.state));

    let pin = |session| v1::PinSnapshotSetRequest {
        set,
        pinned: true,
        session,
    };
    let other =
        async |_: &v1::SnapshotSet| Ok(api.pin_snapshot_set(SnapshotSetId(set), false).await.map(drop)?);
    sender
        .send_twice("/holdfast.v1.Snapshots/PinSet", pin, other)
        .await?;
    assert!(!api.snapshot_set(Some(SnapshotSetId(set))).await?.pinned);

    let every = |hours: u64| v1::SnapshotSchedule {
        interval_ms: hours * 3_600_000,
        ..Default::default()
    };
    let schedule = |session| v1::SetSnapshotScheduleRequest {
        schedule: Some(every(1)),
        session,
        remove: false,
    };
    let other = async |_: &v1::SnapshotSchedule| Ok(api.set_snapshot_schedule(every(2)).await.map(drop)?);
    sender
        .send_twice("/holdfast.v1.Snapshots/SetSchedule", schedule, other)
        .await?;
    assert_eq!(
        api.snapshot_schedules().await?[0].interval_ms,
        every(2).interval_ms
    );

    let at_most = |at_once| v1::SnapshotLimits { at_once };
    let limits = |session| v1::SetSnapshotLimitsRequest {
        limits: Some(at_most(1)),
        session,
    };
    let other = async |_: &v1::SnapshotLimits| Ok(api.set_snapshot_limits(at_most(2)).await.map(drop)?);
    sender
        .send_twice("/holdfast.v1.Snapshots/SetLimits", limits, other)
        .await?;
    assert_eq!(api.snapshot_limits().await?, at_most(2));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn membership_writes_are_deduplicated() -> Result<()> {
    let mut cluster = Cluster::start(3, 1).await?;
    cluster.holdfast(0, &["partitions", "freeze"])?;
    cluster.add_node()?;
    cluster.wait_admitted(4).await?;
    let api = client(&cluster)?;
    let mut sender = Sender::new(&cluster).await?;
    let partition = PartitionId(1);
    let nothing = async |_: &v1::ReplicaResponse| Ok(());
    let holders = async || {
        let replicas = api.partitions(&[partition]).await?.remove(0).replicas;
        anyhow::Ok(replicas.iter().map(|replica| replica.node).collect::<Vec<_>>())
    };
    let replica = api.add_replica(partition, NodeId(4), false).await?.replica;
    let request = |session| v1::ReplicaRequest {
        partition: partition.0,
        replica,
        session,
    };
    let (first, second) = sender
        .send_twice("/holdfast.v1.Cluster/PromoteReplica", request, nothing)
        .await?;
    assert_eq!(first, second);
    wait_voter(&api, partition, 4).await?;
    let (first, second) = sender
        .send_twice("/holdfast.v1.Cluster/RemoveReplica", request, nothing)
        .await?;
    assert_eq!(first, second);

    let request = |session| v1::MoveReplicaRequest {
        partition: partition.0,
        from_node: 3,
        to_node: 4,
        session,
    };
    let move_back = async |_: &v1::Progress| {
        let mut progress = api.move_replica(partition, NodeId(4), NodeId(3)).await?;
        while progress.next().await?.is_some() {}
        Ok(())
    };
    let retried = sender
        .send_twice("/holdfast.v1.Cluster/MoveReplica", request, move_back)
        .await;
    ensure!(
        retried
            .as_ref()
            .err()
            .is_none_or(|error| error.to_string().contains("retry")),
        "{retried:?}"
    );
    assert!(!holders().await?.contains(&4), "the replica was moved again");

    let node = 4;
    let drain = "/holdfast.v1.Cluster/DrainNode";
    let undrain = async |_: &v1::Progress| Ok(api.undrain_node(NodeId(node)).await.map(drop)?);
    let retried = sender
        .send_twice(drain, |session| v1::NodeRequest { node, session }, undrain)
        .await;
    ensure!(
        retried
            .as_ref()
            .err()
            .is_none_or(|error| error.to_string().contains("retry")),
        "{retried:?}"
    );
    assert_eq!(api.nodes().await?[3].state, "active");

    let mut progress = api.drain_node(NodeId(node)).await?;
    while progress.next().await?.is_some() {}
    let remove = |session| v1::NodeRequest { node, session };
    let nothing = async |_: &v1::NodeResponse| Ok(());
    let (first, second) = sender
        .send_twice("/holdfast.v1.Cluster/RemoveNode", remove, nothing)
        .await?;
    assert_eq!(first, second);
    Ok(())
}
