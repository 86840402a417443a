//! Tests of the snapshot methods. Streams must survive reconnects without starting duplicate work.

use crate::cluster::{Fake as Cluster, in_memory, serve};
use holdfast_api::id::{PartitionId, SnapshotJobId, SnapshotSetId};
use holdfast_client::{Client, ErrorKind, NewSnapshot, v1};
use std::sync::{Arc, Mutex};
use tonic::transport::Server;
use tonic::{Request, Response, Status};
use v1::cluster_server::ClusterServer;
use v1::snapshots_server::{Snapshots, SnapshotsServer};

type Responses<T> = Vec<Result<T, Status>>;
type ScriptedStream<T> = tokio_stream::Iter<std::vec::IntoIter<Result<T, Status>>>;

/// The messages of each successive stream, and a record of the requests.
#[derive(Default)]
struct Script {
    jobs: Vec<Responses<v1::SnapshotJob>>,
    verifications: Vec<Responses<v1::VerifiedSnapshot>>,
    restores: Vec<Responses<v1::NamespaceRestore>>,
    requests: Vec<String>,
}

#[derive(Clone, Default)]
struct Fake(Arc<Mutex<Script>>);

impl Fake {
    async fn client(&self) -> Client {
        let cluster = ClusterServer::new(Cluster::default());
        let router = Server::builder()
            .add_service(cluster)
            .add_service(SnapshotsServer::new(self.clone()));
        Client::new([serve(router).await], in_memory()).expect("valid endpoints")
    }

    fn record(&self, request: String) {
        self.0.lock().expect("lock").requests.push(request);
    }

    fn requests(&self) -> Vec<String> {
        self.0.lock().expect("lock").requests.clone()
    }

    fn next_job(&self) -> Response<ScriptedStream<v1::SnapshotJob>> {
        Response::new(tokio_stream::iter(self.0.lock().expect("lock").jobs.remove(0)))
    }
}

fn format_session(session: Option<v1::Session>) -> String {
    let session = session.expect("writes carry a session");
    format!("{}/{}", session.client_id, session.seq)
}

#[tonic::async_trait]
impl Snapshots for Fake {
    type CreateStream = ScriptedStream<v1::SnapshotJob>;
    type WatchJobStream = ScriptedStream<v1::SnapshotJob>;
    type PruneStream = ScriptedStream<v1::PrunedSnapshots>;
    type VerifyStream = ScriptedStream<v1::VerifiedSnapshot>;
    type RestoreNamespaceStream = ScriptedStream<v1::NamespaceRestore>;

    async fn create(
        &self,
        request: Request<v1::CreateSnapshotRequest>,
    ) -> Result<Response<Self::CreateStream>, Status> {
        self.record(format!("create {}", format_session(request.into_inner().session)));
        Ok(self.next_job())
    }

    async fn recover_partition(
        &self,
        _: Request<v1::RecoverPartitionRequest>,
    ) -> Result<Response<v1::PartitionRecovery>, Status> {
        Err(Status::unimplemented("not used"))
    }

    async fn import_namespace(
        &self,
        _: Request<v1::ImportNamespaceRequest>,
    ) -> Result<Response<v1::ImportNamespaceResponse>, Status> {
        Ok(Response::new(Default::default()))
    }

    async fn watch_job(
        &self,
        request: Request<v1::SnapshotJobRequest>,
    ) -> Result<Response<Self::WatchJobStream>, Status> {
        self.record(format!("watch {}", request.into_inner().job));
        Ok(self.next_job())
    }

    async fn list_jobs(
        &self,
        _: Request<v1::ListSnapshotJobsRequest>,
    ) -> Result<Response<v1::ListSnapshotJobsResponse>, Status> {
        Ok(Response::new(Default::default()))
    }

    async fn cancel_job(
        &self,
        request: Request<v1::SnapshotJobRequest>,
    ) -> Result<Response<v1::SnapshotJob>, Status> {
        let request = request.into_inner();
        self.record(format!(
            "cancel {} {}",
            request.job,
            format_session(request.session)
        ));
        match self.requests().len() {
            1 => Err(Status::unavailable("lost the leader")),
            _ => Ok(Response::new(job(request.job, true))),
        }
    }

    async fn list_sets(
        &self,
        _: Request<v1::ListSnapshotSetsRequest>,
    ) -> Result<Response<v1::ListSnapshotSetsResponse>, Status> {
        Ok(Response::new(Default::default()))
    }

    async fn get_set(
        &self,
        request: Request<v1::SnapshotSetRequest>,
    ) -> Result<Response<v1::SnapshotSet>, Status> {
        let partition = |partition| v1::PartitionSnapshot {
            partition,
            ..Default::default()
        };
        Ok(Response::new(v1::SnapshotSet {
            id: request.into_inner().set.max(3),
            partitions: [1, 2, 5].map(partition).to_vec(),
            ..Default::default()
        }))
    }

    async fn pin_set(
        &self,
        request: Request<v1::PinSnapshotSetRequest>,
    ) -> Result<Response<v1::SnapshotSet>, Status> {
        let request = request.into_inner();
        self.record(format!("pin {} {}", request.set, format_session(request.session)));
        Err(Status::not_found("set 9 does not exist"))
    }

    async fn prune(
        &self,
        _: Request<v1::PruneSnapshotsRequest>,
    ) -> Result<Response<Self::PruneStream>, Status> {
        Ok(Response::new(tokio_stream::iter(Vec::new())))
    }

    async fn verify(
        &self,
        request: Request<v1::VerifySnapshotRequest>,
    ) -> Result<Response<Self::VerifyStream>, Status> {
        let request = request.into_inner();
        self.record(format!("verify {} {:?}", request.set, request.partitions));
        let responses = self.0.lock().expect("lock").verifications.remove(0);
        Ok(Response::new(tokio_stream::iter(responses)))
    }

    async fn list_schedules(
        &self,
        _: Request<v1::ListSnapshotSchedulesRequest>,
    ) -> Result<Response<v1::ListSnapshotSchedulesResponse>, Status> {
        Ok(Response::new(Default::default()))
    }

    async fn set_schedule(
        &self,
        _: Request<v1::SetSnapshotScheduleRequest>,
    ) -> Result<Response<v1::SnapshotSchedule>, Status> {
        Ok(Response::new(Default::default()))
    }

    async fn list_restorable_times(
        &self,
        _: Request<v1::ListRestorableTimesRequest>,
    ) -> Result<Response<v1::RestorableTimes>, Status> {
        Ok(Response::new(Default::default()))
    }

    async fn get_limits(
        &self,
        _: Request<v1::GetSnapshotLimitsRequest>,
    ) -> Result<Response<v1::SnapshotLimits>, Status> {
        Ok(Response::new(Default::default()))
    }

    async fn set_limits(
        &self,
        _: Request<v1::SetSnapshotLimitsRequest>,
    ) -> Result<Response<v1::SnapshotLimits>, Status> {
        Ok(Response::new(Default::default()))
    }

    async fn restore_namespace(
        &self,
        request: Request<v1::RestoreNamespaceRequest>,
    ) -> Result<Response<Self::RestoreNamespaceStream>, Status> {
        self.record(format!("restore {}", request.into_inner().namespace));
        let responses = self.0.lock().expect("lock").restores.remove(0);
        Ok(Response::new(tokio_stream::iter(responses)))
    }
}

fn job(id: u64, finished: bool) -> v1::SnapshotJob {
    v1::SnapshotJob {
        id,
        ended_ms: u64::from(finished),
        ..Default::default()
    }
}

fn broken<T>() -> Result<T, Status> {
    Err(Status::unavailable("going down"))
}

/// Creates a snapshot against the scripted streams. Returns the requests and the number of updates received.
async fn run_create(jobs: Vec<Responses<v1::SnapshotJob>>) -> (Vec<String>, usize) {
    let fake = Fake::default();
    fake.0.lock().expect("lock").jobs = jobs;
    let client = fake.client().await;
    let mut stream = client
        .create_snapshot(NewSnapshot::default())
        .await
        .expect("stream opens");
    let mut updates = 0;
    while let Some(job) = stream.next().await.expect("stream resumes") {
        assert_eq!(job.id, 7);
        updates += 1;
    }
    (fake.requests(), updates)
}

#[tokio::test(start_paused = true)]
async fn job_stream_resumes_by_id() {
    let first = vec![Ok(job(7, false)), broken()];
    // A stream that closes without an error before the job ends must be reopened too.
    let second = vec![Ok(job(7, false))];
    let third = vec![Ok(job(7, true)), broken()];
    let (requests, updates) = run_create(vec![first, second, third]).await;
    assert_eq!(requests, ["create 101/1", "watch 7", "watch 7"]);
    assert_eq!(updates, 3);
}

#[tokio::test(start_paused = true)]
async fn create_is_retried_in_the_same_session_until_the_id_is_known() {
    let (requests, updates) = run_create(vec![vec![broken()], vec![Ok(job(7, true))]]).await;
    assert_eq!(requests, ["create 101/1", "create 101/1"]);
    assert_eq!(updates, 1);
}

#[tokio::test(start_paused = true)]
async fn interrupted_verify_resumes_with_the_remaining_partitions() {
    let verified = |partition| {
        Ok(v1::VerifiedSnapshot {
            partition,
            ..Default::default()
        })
    };
    let fake = Fake::default();
    fake.0.lock().expect("lock").verifications = vec![
        vec![verified(2), broken()],
        vec![verified(1), verified(5), broken()],
    ];
    let client = fake.client().await;
    let mut stream = client
        .verify_snapshot_set(SnapshotSetId(4), &[], 0)
        .await
        .expect("stream opens");
    let mut partitions = Vec::new();
    while let Some(result) = stream.next().await.expect("stream resumes") {
        partitions.push(result.partition);
    }
    assert_eq!(partitions, [2, 1, 5]);
    assert_eq!(fake.requests(), ["verify 4 [1, 2, 5]", "verify 4 [1, 5]"]);

    fake.0.lock().expect("lock").verifications = vec![vec![verified(5)]];
    let mut stream = client
        .verify_snapshot_set(SnapshotSetId(4), &[PartitionId(5)], 10)
        .await
        .expect("stream opens");
    assert!(stream.next().await.expect("a response").is_some());
    assert!(stream.next().await.expect("the end").is_none());
    assert_eq!(fake.requests().last().map(String::as_str), Some("verify 4 [5]"));
}

#[tokio::test(start_paused = true)]
async fn interrupted_restore_is_not_restarted() {
    let progress = |state: &str| {
        Ok(v1::NamespaceRestore {
            state: state.to_owned(),
            ..Default::default()
        })
    };
    let fake = Fake::default();
    fake.0.lock().expect("lock").restores = vec![
        vec![progress("found"), progress("done"), broken()],
        vec![progress("found"), broken()],
        vec![progress("found")],
    ];
    let client = fake.client().await;
    for completes in [true, false, false] {
        let request = v1::RestoreNamespaceRequest {
            namespace: "a".to_owned(),
            ..Default::default()
        };
        let mut stream = client.restore_namespace(request).await.expect("stream opens");
        assert!(stream.next().await.expect("a response").is_some());
        if completes {
            assert!(stream.next().await.expect("a response").is_some());
            assert!(stream.next().await.expect("the end").is_none());
        } else {
            assert_eq!(
                stream.next().await.expect_err("interrupted").kind,
                ErrorKind::Unknown
            )
        }
    }
    assert_eq!(fake.requests(), ["restore a"; 3]);
}

#[tokio::test(start_paused = true)]
async fn writes_carry_session_sequence_numbers() {
    let fake = Fake::default();
    let client = fake.client().await;
    let cancelled = client.cancel_snapshot_job(SnapshotJobId(7)).await;
    assert_eq!(cancelled.expect("the second attempt succeeds").id, 7);
    let error = client
        .pin_snapshot_set(SnapshotSetId(9), true)
        .await
        .expect_err("the set does not exist");
    assert_eq!(error.kind, ErrorKind::NotFound);
    assert_eq!(
        fake.requests(),
        ["cancel 7 101/1", "cancel 7 101/1", "pin 9 101/2"]
    );
    assert_eq!(client.snapshot_set(None).await.expect("the latest").id, 3);
}
