# A Terraform module that deploys a release: it copies the functions to an S3 bucket, and creates the stack.

terraform {
  required_version = ">= 1.3"
  required_providers {
    aws = { source = "hashicorp/aws", version = ">= 4.0" }
  }
}

variable "release" {
  description = "Folder with template.json and the zips of the functions. By default, the folder of this file."
  type        = string
  default     = null
}

variable "code_bucket" {
  description = "Existing S3 bucket in the Region of the stack."
  type        = string
}

variable "state_store" {
  description = "The state store of kops, such as s3://my-kops-state. Separate several by commas. With none, kops's backups aren't used."
  type        = string
  nullable    = false

  validation {
    condition     = can(regex("^(none$|s3://.)", var.state_store))
    error_message = "Set state_store to the value of KOPS_STATE_STORE, such as s3://my-kops-state, or to the word none."
  }
}

# The other parameters of the stack. template.json describes them and has the default values.
variable "replica" {
  type    = string
  default = null
}

variable "alert_email" {
  type    = string
  default = null
}

variable "start_time" {
  type    = string
  default = null
}

variable "interval_hours" {
  type    = number
  default = null
}

variable "retain_count" {
  type    = number
  default = null
}

variable "hourly_retain_count" {
  type    = number
  default = null
}

variable "target_tags" {
  type    = string
  default = null
}

variable "tags_to_add" {
  type    = string
  default = null
}

variable "snapshot_lock" {
  type    = string
  default = null
}

variable "role_name" {
  type    = string
  default = null
}

variable "permissions_boundary" {
  type    = string
  default = null
}

variable "audit_schedule" {
  type    = string
  default = null
}

variable "weekly_report" {
  type    = bool
  default = null
}

variable "delete_root_snapshots" {
  type    = bool
  default = null
}

variable "drill_interval_days" {
  type    = number
  default = null
}

variable "alert_topic_arn" {
  type    = string
  default = null
}

variable "kms_key_arns" {
  type    = list(string)
  default = null
}

variable "restore_memory_size" {
  type    = number
  default = null

  # CloudFormation would only refuse it after the functions were copied.
  validation {
    condition     = var.restore_memory_size == null ? true : var.restore_memory_size >= 512 && var.restore_memory_size <= 10240
    error_message = "Set restore_memory_size to a number of MB from 512 to 10240."
  }
}

locals {
  release = coalesce(var.release, path.module)
  parameters = {
    CodeBucket          = var.code_bucket
    StartTime           = var.start_time
    IntervalHours       = var.interval_hours
    RetainCount         = var.retain_count
    HourlyRetainCount   = var.hourly_retain_count
    TargetTags          = var.target_tags
    TagsToAdd           = var.tags_to_add
    SnapshotLock        = var.snapshot_lock
    RoleName            = var.role_name
    PermissionsBoundary = var.permissions_boundary
    AuditSchedule       = var.audit_schedule
    WeeklyReport        = var.weekly_report
    DeleteRootSnapshots = var.delete_root_snapshots
    DrillIntervalDays   = var.drill_interval_days
    AlertEmail          = var.alert_email
    AlertTopicArn       = var.alert_topic_arn
    StateStore          = var.state_store
    Replica             = var.replica
    KmsKeyArns          = var.kms_key_arns == null ? null : join(",", var.kms_key_arns)
    RestoreMemorySize   = var.restore_memory_size
  }
}

resource "aws_s3_object" "functions" {
  for_each = fileset(local.release, "*.zip")
  bucket   = var.code_bucket
  key      = "etcd-backup/${each.key}"
  source   = "${local.release}/${each.key}"

  # If an update of the stack fails, CloudFormation still needs the old functions.
  lifecycle { create_before_destroy = true }
}

resource "aws_cloudformation_stack" "etcd_backup" {
  #checkov:skip=CKV_AWS_124:Terraform itself reports a deployment that fails.
  name          = "etcd-backup"
  template_body = file("${local.release}/template.json")
  parameters    = { for name, value in local.parameters : name => value if value != null }
  capabilities  = ["CAPABILITY_IAM"]
  depends_on    = [aws_s3_object.functions]
}

output "alert_topic_arn" {
  description = "SNS topic for alerts."
  value       = aws_cloudformation_stack.etcd_backup.outputs["AlertTopic"]
}
