//! Answers a controller's queries: an image's digest, what instances use, and users' commands.

use std::sync::Arc;

use futures::future::BoxFuture;
use holdfast_client::{Client, DuplexStream};
use proto::v1::host_query::What;
use proto::v1::{ExecInput, ExecOrder, ExecOutput, ExecSession, HostAnswer, HostQuery, TerminalSize};
use tokio::io::AsyncWriteExt;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;

use crate::access::{self, CommandInput, CommandOutputs, CommandStreams, InstanceAccess, UserCommand};
use crate::docker::DockerDriver;

/// Size of the buffer for a command's standard input.
const STDIN_BYTES: usize = 256 * 1024;
/// Number of messages with a command's output that wait for the connection.
const QUEUED_OUTPUTS: usize = 4;

/// An instance that is running.
pub struct RunningInstance {
    /// `None` for an external driver.
    pub access: Option<Arc<dyn InstanceAccess>>,
    /// Everything of a command but its arguments.
    pub command: UserCommand,
}

/// Selects the running instances of a service.
pub struct Selection {
    pub cluster: u64,
    pub space: u32,
    /// `None` for all.
    pub instance: Option<u64>,
}

/// What answering needs of the agent.
#[derive(Clone)]
pub struct Queries {
    /// Name of the host.
    pub host: String,
    pub allows_exec: bool,
    pub docker: Option<Arc<DockerDriver>>,
    pub find: Arc<dyn Fn(Selection) -> BoxFuture<'static, Vec<RunningInstance>> + Send + Sync>,
}

impl Queries {
    /// Answers a controller of `cluster`, which `client` leads to.
    pub async fn answer(self, cluster: u64, query: HostQuery, client: Client) -> HostAnswer {
        let mut answer = HostAnswer {
            id: query.id,
            ..HostAnswer::default()
        };
        let result = match (query.what, &self.docker) {
            (Some(What::Image(image)), Some(docker)) => {
                let found = docker.resolve(&image.image, &image.credentials).await;
                found.map(|digest| answer.digest = digest)
            }
            (Some(What::Usage(space)), _) => {
                let instances = (self.find)(Selection {
                    cluster,
                    space,
                    instance: None,
                })
                .await;
                let measure = |instance: RunningInstance| async move {
                    let start = instance.command.start;
                    Some((start.instance, access::measure(instance.access?, start).await?))
                };
                let measured = futures::future::join_all(instances.into_iter().map(measure)).await;
                answer.usage = measured.into_iter().flatten().collect();
                Ok(())
            }
            (Some(What::Exec(order)), _) => self.start_command(cluster, order, &client).await,
            _ => Err(format!("the agent of host {} cannot answer this", self.host)),
        };
        answer.error = result.err().unwrap_or_default();
        answer
    }

    async fn start_command(&self, cluster: u64, order: ExecOrder, client: &Client) -> Result<(), String> {
        if !self.allows_exec {
            return Err(format!(
                "the agent of host {} was started with --no-exec",
                self.host
            ));
        }
        let id = order.instance;
        let selection = Selection {
            cluster,
            space: order.space,
            instance: Some(id),
        };
        let found = (self.find)(selection).await.pop();
        let RunningInstance { access, mut command } =
            found.ok_or_else(|| format!("instance {id} is not running"))?;
        let access = access.ok_or_else(|| format!("the driver of instance {id} cannot run commands"))?;
        let asked = order.command.filter(|asked| !asked.arguments.is_empty());
        let asked = asked.ok_or("the command is empty")?;
        command.arguments = asked.arguments;
        command.id = order.session;
        if asked.terminal.is_some() && !asked.terminal_type.is_empty() {
            command.environment.insert("TERM".to_owned(), asked.terminal_type);
        }
        let session = ExecSession {
            host: self.host.clone(),
            id: order.session,
        };
        let (outputs, queued) = mpsc::channel(QUEUED_OUTPUTS);
        // A connection of its own, so that a user who does not read cannot hold up the host's reports.
        let opened = async {
            client
                .with_endpoints(client.endpoints())?
                .serve_exec(session, ReceiverStream::new(queued))
                .await
        };
        let inputs = opened.await.map_err(|error| error.to_string())?;
        tracing::info!(
            space = order.space,
            instance = id,
            program = command.arguments[0],
            "running a user's command"
        );
        tokio::spawn(serve(access, command, asked.terminal, inputs, outputs));
        Ok(())
    }
}

/// Runs a command until it exits or its user leaves.
async fn serve(
    access: Arc<dyn InstanceAccess>,
    command: UserCommand,
    terminal: Option<TerminalSize>,
    mut inputs: DuplexStream<ExecInput>,
    outputs: mpsc::Sender<ExecOutput>,
) {
    let (mut stdin, stdin_reader) = tokio::io::duplex(STDIN_BYTES);
    let (size, sizes) = watch::channel(terminal.unwrap_or_default());
    let streams = CommandStreams {
        stdin: CommandInput(stdin_reader),
        outputs: CommandOutputs(outputs.clone()),
        terminal: terminal.map(|_| sizes),
    };
    let receive = async {
        while let Ok(Some(input)) = inputs.next().await {
            if let Some(new) = input.resize {
                size.send_replace(new);
            }
            // A command need not read its input.
            let _ = stdin.write_all(&input.stdin).await;
            if input.close_stdin {
                let _ = stdin.shutdown().await;
            }
        }
    };
    let run = async {
        let result = access.run_command(command, streams).await;
        let last = ExecOutput {
            exit_status: result.as_ref().ok().copied(),
            error: result.err().unwrap_or_default(),
            ..ExecOutput::default()
        };
        // The user hangs up after this. Closing the stream first could discard it.
        let _ = outputs.send(last).await;
    };
    let hung_up = async {
        tokio::select! {
            () = receive => {}
            () = outputs.closed() => {}
        }
    };
    access::while_running(hung_up, run).await;
}
