"""The methods of `holdfast.Client` for the `Sites`, `Scheduling`, `Changes` and `Guard` services."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from ._transport import Retry, Transport
from .v1 import changes_pb2, guard_pb2, policies_pb2, sites_pb2
from .v1 import services_pb2 as pb


class SiteMethods(Transport):
    """Sites, placement, change plans and the guard."""

    # Sites

    def put_site(
        self, name: str, *, labels: Mapping[str, str] | None = None, weight: int = 1, capacity: int = 0
    ) -> sites_pb2.SiteInfo:
        """Creates a site, or replaces its labels, weight and capacity. A capacity of 0 is no limit."""
        request = sites_pb2.PutSiteRequest(name=name, labels=labels, weight=weight, capacity=capacity)
        return self._deduplicated("Sites.Put", request, sites_pb2.SiteInfo)

    def list_sites(self) -> list[sites_pb2.SiteInfo]:
        """Returns the sites, with their hosts and the age of their status."""
        return list(
            self._unary("Sites.List", sites_pb2.ListSitesRequest(), sites_pb2.ListSitesResponse).sites
        )

    def drain_site(self, name: str, *, force: bool = False) -> sites_pb2.SiteInfo:
        """Starts moving a site's instances to other sites, and places no new ones in it."""
        request = sites_pb2.SetSiteDrainingRequest(name=name, draining=True)
        return self._deduplicated("Sites.SetDraining", request, sites_pb2.SiteInfo, force)

    def undrain_site(self, name: str) -> sites_pb2.SiteInfo:
        """Lets a site accept instances again."""
        request = sites_pb2.SetSiteDrainingRequest(name=name, draining=False)
        return self._deduplicated("Sites.SetDraining", request, sites_pb2.SiteInfo)

    def remove_site(self, name: str) -> None:
        """Removes a site, but not its hosts. Raises `Kind.REFUSED` while it has instances."""
        self._deduplicated(
            "Sites.Remove", sites_pb2.RemoveSiteRequest(name=name), sites_pb2.RemoveSiteResponse
        )

    def set_allowances(self, allowances: sites_pb2.Allowances, *, namespace: str = "default") -> None:
        """Replaces the sites and the options of Pods that a namespace's services may use."""
        request = sites_pb2.NamespaceAllowances(namespace=namespace, allowances=allowances)
        self._unary("Sites.SetAllowances", request, sites_pb2.NamespaceAllowances, Retry.IDEMPOTENT)

    def get_allowances(self, *, namespace: str = "default") -> sites_pb2.Allowances:
        """Returns those."""
        request = sites_pb2.GetAllowancesRequest(namespace=namespace)
        return self._unary("Sites.GetAllowances", request, sites_pb2.NamespaceAllowances).allowances

    # Scheduling

    def explain(
        self, name: str, instance: int = 0, *, namespace: str = "default"
    ) -> list[sites_pb2.Explanation]:
        """Says why an instance is on its host or is pending. By default, covers up to 100 instances."""
        request = sites_pb2.ExplainRequest(namespace=namespace, name=name, instance=instance)
        return list(self._unary("Scheduling.Explain", request, sites_pb2.ExplainResponse).instances)

    def get_capacity(self) -> sites_pb2.CapacityResponse:
        """Returns what is pending for lack of a host, and the idle hosts. Read-only, and never partial."""
        return self._unary("Scheduling.Capacity", sites_pb2.CapacityRequest(), sites_pb2.CapacityResponse)

    def rebalance(
        self,
        name: str = "",
        *,
        threshold_percent: int = 0,
        max_moves: int = 0,
        dry_run: bool = False,
        namespace: str = "default",
    ) -> sites_pb2.RebalanceResponse:
        """Starts plans that move instances off overloaded hosts, by default for the whole namespace."""
        request = sites_pb2.RebalanceRequest(
            namespace=namespace,
            name=name,
            threshold_percent=threshold_percent,
            max_moves=max_moves,
            dry_run=dry_run,
        )
        if dry_run:
            return self._unary("Scheduling.Rebalance", request, sites_pb2.RebalanceResponse)
        return self._deduplicated("Scheduling.Rebalance", request, sites_pb2.RebalanceResponse)

    # Changes. A plan of 0 selects the newest open one.

    def preview_change(
        self,
        name: str,
        *,
        spec: pb.Spec | None = None,
        restart: bool = False,
        instances: int | None = None,
        drain_host: int = 0,
        drain_site: str = "",
        force: bool = False,
        namespace: str = "default",
    ) -> changes_pb2.ChangePlan:
        """Returns the plan that one change would have. A denial by the guard appears in its `reason`."""
        request = changes_pb2.PreviewChangeRequest(
            namespace=namespace,
            name=name,
            spec=spec,
            restart=restart,
            instances=instances,
            drain_host=drain_host,
            drain_site=drain_site,
        )
        return self._unary("Changes.Preview", request, changes_pb2.ChangePlan, force=force)

    def list_changes(self, name: str = "", *, namespace: str = "default") -> list[changes_pb2.ChangePlan]:
        """Returns the open and recent plans of a service, by default of all services, without steps."""
        request = pb.ServiceRequest(namespace=namespace if name else "", name=name)
        return list(self._unary("Changes.List", request, changes_pb2.ListChangesResponse).plans)

    def get_change(self, name: str, plan: int = 0, *, namespace: str = "default") -> changes_pb2.ChangePlan:
        """Returns a plan with its steps: by default the newest open one, or else the newest."""
        request = changes_pb2.ChangeRequest(namespace=namespace, name=name, id=plan)
        return self._unary("Changes.Get", request, changes_pb2.ChangePlan)

    def pause_change(self, name: str, plan: int = 0, *, namespace: str = "default") -> pb.ServiceResponse:
        """Lets a plan's steps in progress finish, and starts no others."""
        return self._control_change("Pause", namespace, name, plan)

    def resume_change(self, name: str, plan: int = 0, *, namespace: str = "default") -> pb.ServiceResponse:
        """Continues a paused plan."""
        return self._control_change("Resume", namespace, name, plan)

    def approve_change(self, name: str, plan: int = 0, *, namespace: str = "default") -> pb.ServiceResponse:
        """Starts the wave that is waiting for an approval. Raises `Kind.REFUSED` if none is."""
        return self._control_change("Approve", namespace, name, plan)

    def abort_change(
        self, name: str, plan: int = 0, *, force: bool = False, namespace: str = "default"
    ) -> pb.ServiceResponse:
        """Ends a plan. An update or a resize returns to the previous desired state."""
        return self._control_change("Abort", namespace, name, plan, force)

    def _control_change(
        self, method: str, namespace: str, name: str, plan: int, force: bool = False
    ) -> pb.ServiceResponse:
        request = changes_pb2.ChangeRequest(namespace=namespace, name=name, id=plan)
        return self._deduplicated(f"Changes.{method}", request, pb.ServiceResponse, force)

    # Guard

    def put_guard_policy(self, policy: policies_pb2.GuardPolicy) -> int:
        """Creates or replaces a cluster policy. Returns the number of services that have confirmed it."""
        return self._deduplicated("Guard.PutPolicy", policy, guard_pb2.GuardPolicyResponse).services

    def delete_guard_policy(self, name: str) -> int:
        """Deletes a cluster policy. Returns the number of services that have confirmed that."""
        request = guard_pb2.DeleteGuardPolicyRequest(name=name)
        return self._deduplicated("Guard.DeletePolicy", request, guard_pb2.GuardPolicyResponse).services

    def list_guard_policies(self) -> list[policies_pb2.GuardPolicy]:
        """Returns the cluster policies."""
        request = guard_pb2.ListGuardPoliciesRequest()
        return list(self._unary("Guard.ListPolicies", request, guard_pb2.ListGuardPoliciesResponse).policies)

    def get_guard_status(self, name: str, *, namespace: str = "default") -> guard_pb2.GuardStatus:
        """Returns the policies, budgets, permits and overrides of a service."""
        return self._unary(
            "Guard.Status", pb.ServiceRequest(namespace=namespace, name=name), guard_pb2.GuardStatus
        )

    def check_guard(
        self,
        name: str,
        action: str,
        *,
        instance: int = 0,
        subject: str = "",
        groups: Iterable[str] = (),
        initiator_class: str = "",
        namespace: str = "default",
    ) -> guard_pb2.GuardDecision:
        """Returns the decision that an action of `subject`, by default the caller, would get now."""
        request = guard_pb2.GuardCheckRequest(
            namespace=namespace, name=name, action=action, instance=instance, subject=subject, groups=groups
        )
        setattr(request, "class", initiator_class)
        return self._unary("Guard.Check", request, guard_pb2.GuardDecision)

    def admit(
        self,
        name: str,
        instance: int,
        *,
        incarnation: int,
        user: str,
        action: str = "evict",
        groups: Iterable[str] = (),
        dry_run: bool = False,
        bypassed: bool = False,
        namespace: str = "default",
    ) -> guard_pb2.GuardDecision:
        """For admission webhooks: decides on a disruption by a Kubernetes user, and takes its permit."""
        request = guard_pb2.AdmitRequest(
            namespace=namespace,
            name=name,
            instance=instance,
            incarnation=incarnation,
            action=action,
            user=user,
            groups=groups,
            dry_run=dry_run,
            bypassed=bypassed,
        )
        return self._unary("Guard.Admit", request, guard_pb2.GuardDecision, Retry.IDEMPOTENT)

    def reset_guard(self, name: str, *, namespace: str = "default") -> pb.ServiceResponse:
        """Lets voluntary changes continue after the blast-radius limit has halted them."""
        return self._deduplicated(
            "Guard.Reset", pb.ServiceRequest(namespace=namespace, name=name), pb.ServiceResponse
        )

    def request_override(
        self,
        name: str,
        reason: str,
        *,
        subject: str = "",
        ttl_ms: int = 0,
        lifts_budgets: bool = False,
        namespace: str = "default",
    ) -> pb.ServiceResponse:
        """Requests an exemption for `subject`, by default the caller. The response's `id` is the override."""
        request = guard_pb2.RequestOverrideRequest(
            namespace=namespace,
            name=name,
            subject=subject,
            reason=reason,
            ttl_ms=ttl_ms,
            lifts_budgets=lifts_budgets,
        )
        return self._deduplicated("Guard.RequestOverride", request, pb.ServiceResponse)

    def approve_override(self, name: str, override: int, *, namespace: str = "default") -> pb.ServiceResponse:
        """Approves an override. The caller must be neither its requester nor its subject."""
        request = guard_pb2.OverrideRequest(namespace=namespace, name=name, id=override)
        return self._deduplicated("Guard.ApproveOverride", request, pb.ServiceResponse)

    def revoke_override(self, name: str, override: int, *, namespace: str = "default") -> pb.ServiceResponse:
        """Ends an override early."""
        request = guard_pb2.OverrideRequest(namespace=namespace, name=name, id=override)
        return self._deduplicated("Guard.RevokeOverride", request, pb.ServiceResponse)
