-- Argo CD's health check for HoldfastService. It is the value of the key
-- resource.customizations.health.holdfast.io_HoldfastService in the ConfigMap argocd-cm.
local status = obj.status or {}
local conditions = {}
for _, condition in ipairs(status.conditions or {}) do
  conditions[condition.type] = condition
end

local ready = conditions.Ready
if ready == nil or status.observedGeneration ~= obj.metadata.generation then
  return { status = "Progressing", message = "waiting for the operator" }
end

local health = "Progressing"
if ready.status == "True" then
  health = "Healthy"
elseif ready.status == "Unknown" then
  health = "Unknown"
elseif conditions.Stalled.status == "True" or ready.reason == "Degraded" then
  health = "Degraded"
elseif ready.reason == "AwaitingApproval" or ready.reason == "Deferred" then
  health = "Suspended"
end
return { status = health, message = ready.message }
