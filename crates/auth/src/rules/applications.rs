//! The rules of tasks, of access to instances, and of routing.

use proto::v1;

use super::native::{change, on_service, service};
use super::{Demand, Rule};
use crate::grants::Requirement;
use crate::permission::Permission;
use crate::permission::Resource::{Access, Certificates, Services};
use crate::permission::Verb::{Exec, Operate, Read, Write};

/// The audit log names the program, but not its arguments, which may be confidential.
fn exec(first: v1::ExecInput) -> Demand {
    let start = first.start.unwrap_or_default();
    let program = start
        .command
        .and_then(|command| command.arguments.into_iter().next());
    let detail = format!(
        ", instance {}, program {:.128}",
        start.instance,
        program.unwrap_or_default()
    );
    on_service(Exec, Services, &start.namespace, &start.name, &detail)
}

fn serve_exec(first: v1::ExecOutput) -> Demand {
    let host = first.session.unwrap_or_default().host;
    Demand {
        requirements: vec![Requirement::AnyRole, Requirement::Host(host.clone())],
        ..Demand::about(format!("host {host}"))
    }
}

pub(super) fn services() -> [(&'static str, Vec<Rule>); 3] {
    let tasks = vec![
        service!("Start", StartRunRequest, Operate Services).audited(),
        service!("Cancel", CancelRunRequest, Operate Services,
            |r| ", run {}, confirmed stopped = {}", r.run, r.confirm_stopped),
        service!("List", ServiceRequest, Read Services),
    ];
    let access = vec![
        Rule::by_request("Exec", exec).audited().with_progress(),
        Rule::by_request("ServeExec", serve_exec).long_lived(),
        service!("GetUsage", ServiceRequest, Read Services),
    ];
    let routing = vec![
        // The handler lists only the services that the caller may read.
        Rule::requiring("ListRoutes", Requirement::AnyRole),
        service!("GetCertificate", ServiceRequest, Read Certificates).audited(),
        // A namespace's own administrator must not take names from others.
        change!("AllowHostNames", AllowedHostNames, Write Access,
            |r| "namespace {}, host names {:?}", r.namespace, r.patterns),
        Rule::by_request("GetAllowedHostNames", |r: v1::GetAllowedHostNamesRequest| {
            Demand::needs(Permission::within(Read, Services, &r.namespace), String::new())
        }),
    ];
    let limited = |rule| Rule {
        is_rate_limited: true,
        ..rule
    };
    [
        ("holdfast.v1.Tasks", tasks.into_iter().map(limited).collect()),
        ("holdfast.v1.InstanceAccess", access),
        ("holdfast.v1.Routing", routing),
    ]
}
