AWSTemplateFormatVersion: '2010-09-09'
Transform: AWS::Serverless-2016-10-31
Description: Backs up the etcd volumes of kops clusters with Data Lifecycle Manager (DLM), checks the backups, and restores them.

# Create only one stack per account and Region. The functions have fixed names, and two stacks would manage the same DLM
# policy.

Metadata:
  AWS::CloudFormation::Interface:
    ParameterGroups:
      - Label: {default: State store and alerts}
        Parameters: [StateStore, AlertEmail, AlertTopicArn, Replica]
      - Label: {default: Snapshots}
        Parameters: [StartTime, IntervalHours, RetainCount, HourlyRetainCount, TargetTags, TagsToAdd, SnapshotLock, DeleteRootSnapshots]
      - Label: {default: Checks}
        Parameters: [AuditSchedule, WeeklyReport, DrillIntervalDays]
      - Label: {default: Permissions}
        Parameters: [KmsKeyArns, RoleName, PermissionsBoundary]
      - Label: {default: Lambda}
        Parameters: [RestoreMemorySize]

Parameters:
  # It has no default. Without the state store, a restore misses the newest backups, so that must be a choice.
  StateStore:
    Type: String
    AllowedPattern: '^(none|s3://[A-Za-z0-9_.-]{3,255}(/[^,/\s]+)*/?(,s3://[A-Za-z0-9_.-]{3,255}(/[^,/\s]+)*/?){0,29})$'
    # IAM's policies have room for no more.
    MaxLength: 1024
    ConstraintDescription: >-
      must be the value of KOPS_STATE_STORE, such as s3://my-kops-state, or the word none. Up to 30 state stores fit, with
      1,024 characters in all
    Description: >-
      The state store of kops, s3://bucket or s3://bucket/prefix. Separate several by commas. Restores use the backups that
      kops makes there every 15 minutes, and the audit warns if a file is missing without which etcd could be emptied. With
      the word none, neither happens.
  AlertEmail:
    Type: String
    Default: ''
    Description: E-mail address that gets the alerts. AWS asks it to confirm. Without one, subscribe to the topic yourself.
  Replica:
    Type: String
    Default: ''
    AllowedPattern: '^((none|s3://[^,\s]+)(,(none|s3://[^,\s]+))*)?$'
    ConstraintDescription: must be empty, or like s3://bucket or s3://bucket/prefix,none
    Description: >-
      Optional. Where S3 replicates the state store to, s3://bucket or s3://bucket/prefix. The audit warns if the replica
      falls behind, or lacks a file that a cluster needs. For several state stores, give one value for all, or one for each
      in their order. The word none stands for a state store without a replica.
  StartTime:
    Type: String
    Default: '06:00'
    AllowedPattern: '^([01][0-9]|2[0-3]):[0-5][0-9]$'
    Description: Time of the first backup of the day, in UTC.
  IntervalHours:
    Type: Number
    Default: 24
    AllowedValues: [1, 2, 3, 4, 6, 8, 12, 24]
    Description: >-
      Hours between two backups. Snapshots are kept for IntervalHours x RetainCount hours, so raise the count if you shorten
      the interval.
  # The counts are strings, because the type Number accepts 0.5 and 30.0, which would stop the functions.
  RetainCount:
    Type: String
    Default: '14'
    AllowedPattern: '^([2-9]|[1-9][0-9]{1,2}|1000)$'
    ConstraintDescription: must be a whole number from 2 to 1000
    Description: Number of snapshots to keep of each volume.
  HourlyRetainCount:
    Type: String
    Default: '24'
    AllowedPattern: '^(0|[1-9][0-9]{0,2}|1000)$'
    ConstraintDescription: must be a whole number from 0 to 1000
    Description: Number of hourly snapshots to keep of each volume beside those. With 0, there are none.
  TargetTags:
    Type: String
    Default: k8s.io/role/master=1
    # (?!...) refuses a tag without =, without a key, or with a key of AWS. A pattern for the whole list would overflow
    # the stack of Java's regular expressions with 45 long tags.
    AllowedPattern: '^(?!(.*[^\\],)? *([^=]*,|=|aws:)).+=([^,]|\\,)*$'
    ConstraintDescription: >-
      must be like a=1,b=2. Write \, for a comma in a value. Keys that start with aws: aren't allowed. SAM cuts a value at its
      first space, unless it has quotes of its own
    Description: Volumes with any of these tags are backed up. Format key=value, separated by commas.
  TagsToAdd:
    Type: String
    Default: SnapshotCreator=DLM
    # The first (?!...) is that of TargetTags. The second refuses the keys that would stop the functions. A key is at the
    # start, or after a comma without a backslash.
    AllowedPattern: '^(?!(.*[^\\],)? *([^=]*,|=|aws:))(?!(.*[^\\],)? *((Name|KubernetesCluster|etcd-backup) *=|(k8s\.io|kubernetes\.io|etcd-backup)/|aws:|dlm:))(.+=([^,]|\\,)*)?$'
    ConstraintDescription: >-
      must be empty, or like a=1,b=2. Write \, for a comma in a value. The keys Name, KubernetesCluster and etcd-backup, and
      keys that start with k8s.io/, kubernetes.io/, etcd-backup/, aws: or dlm: aren't allowed. SAM cuts a value at its first
      space, unless it has quotes of its own
    Description: Tags to add to each snapshot. Format key=value, separated by commas.
  SnapshotLock:
    Type: String
    Default: governance
    AllowedValues: [governance, compliance, none]
    Description: >-
      Each day, a good snapshot of each cluster is locked for up to 7 days, so that nobody can delete it. After a loss, the last
      good one is locked for 90 days, also three days after kops delete cluster, unless that is accepted. One day without DLM's
      snapshots also locks one for 90 days, even on a healthy cluster. With governance, an administrator can end a lock. With
      compliance, nobody can.
  DeleteRootSnapshots:
    Type: String
    Default: 'true'
    AllowedValues: ['true', 'false']
    Description: >-
      DLM also snapshots the root volumes of control-plane nodes, and never deletes those of a replaced node. With true, the
      stack deletes them when their retention is over. It never deletes a backup of etcd.
  RoleName:
    Type: String
    Default: dlm-lifecycle-role
    AllowedPattern: '^[A-Za-z0-9+=,.@_-]{1,64}$'
    ConstraintDescription: must be a role's name, without its path or ARN. It has 1 to 64 letters, digits or any of +=,.@_-
    Description: Name of the IAM role that DLM assumes, without its path. An existing role is adopted.
  PermissionsBoundary:
    Type: String
    Default: ''
    Description: >-
      Optional. Name or ARN of an IAM policy, which is set as permissions boundary on all roles. Without it, only DLM's role
      gets one: AWS's policy AWSDataLifecycleManagerServiceRole. With the word none, no role gets one.
  AuditSchedule:
    Type: String
    Default: cron(0 8 * * ? *)
    Description: When to send all findings, in UTC. New findings are sent within 30 minutes anyway.
  WeeklyReport:
    Type: String
    Default: 'true'
    AllowedValues: ['true', 'false']
    Description: Whether Monday's audit sends a report, also if all is well. If it stops coming, alerts don't arrive either.
  DrillIntervalDays:
    Type: String
    Default: '7'
    AllowedPattern: '^([1-9]?[0-9]|[12][0-9]{2}|3[0-5][0-9]|36[0-5])$'
    ConstraintDescription: must be a whole number from 0 to 365
    Description: >-
      Days between two drills of a cluster. A drill restores a backup to new volumes and deletes them again. It doesn't touch
      the cluster. With 0, no drill begins by itself.
  AlertTopicArn:
    Type: String
    Default: ''
    AllowedPattern: '^(arn:[^:]*:sns:[^:]*:[^:]*:[^:.]+)?$'
    ConstraintDescription: must be empty, or the ARN of an SNS topic that isn't FIFO
    Description: >-
      Optional. ARN of an existing SNS topic for the alerts, in this Region but in any account. AlertEmail is then ignored.
  KmsKeyArns:
    # A list can't have a limit. IAM's policies have room for no more.
    Type: String
    Default: ''
    AllowedPattern: '^( *[^, ]{1,90} *(, *[^, ]{1,90} *){0,29})?$'
    ConstraintDescription: must be the ARNs of at most 30 keys, separated by commas
    Description: >-
      Optional. ARNs of the customer managed KMS keys that encrypt etcd volumes or the state store, separated by commas.
      Add the account's default key for EBS if it is a customer managed key. An alias doesn't work, not even as an ARN.
  RestoreMemorySize:
    Type: Number
    Default: 1769
    MinValue: 512
    MaxValue: 10240
    Description: >-
      Memory of the function restore, in MB. At 1769, it has one whole processor. A new account may only allow 512. Less
      memory means less processor time, and a drill shows whether it is enough.

Conditions:
  HasOwnTopic: !Equals [!Ref AlertTopicArn, '']
  HasAlertEmail: !And [!Condition HasOwnTopic, !Not [!Equals [!Ref AlertEmail, '']]]
  LimitsDlmRole: !Not [!Equals [!Ref PermissionsBoundary, none]]
  HasBoundary: !And [!Condition LimitsDlmRole, !Not [!Equals [!Ref PermissionsBoundary, '']]]
  IsBoundaryArn: !Equals [!Select [0, !Split [':', !Ref PermissionsBoundary]], arn]
  HasKmsKeys: !Not [!Equals [!Ref KmsKeyArns, '']]
  HasStateStore: !Not [!Equals [!Ref StateStore, none]]
  DeletesRootSnapshots: !Equals [!Ref DeleteRootSnapshots, 'true']
  LocksSnapshots: !Not [!Equals [!Ref SnapshotLock, none]]

Globals:
  Function:
    CodeUri: .
    Handler: bootstrap
    Runtime: provided.al2023
    Architectures: [x86_64]
    MemorySize: 256
    Timeout: 900
    LoggingConfig: {LogFormat: JSON, LogGroup: !Ref Logs}
    PermissionsBoundary: !If
      - HasBoundary
      - !If
        - IsBoundaryArn
        - !Ref PermissionsBoundary
        - !Sub arn:${AWS::Partition}:iam::${AWS::AccountId}:policy/${PermissionsBoundary}
      - !Ref AWS::NoValue
    Environment:
      Variables:
        START_TIME: !Ref StartTime
        INTERVAL_HOURS: !Ref IntervalHours
        RETAIN_COUNT: !Ref RetainCount
        HOURLY_RETAIN_COUNT: !Ref HourlyRetainCount
        TARGET_TAGS: !Ref TargetTags
        TAGS_TO_ADD: !Ref TagsToAdd
        SNAPSHOT_LOCK: !Ref SnapshotLock
        ROLE_NAME: !Ref RoleName
        PERMISSIONS_BOUNDARY: !Ref PermissionsBoundary
        ALERT_TOPIC_ARN: !If [HasOwnTopic, !Ref Alerts, !Ref AlertTopicArn]
        EXISTING_TOPIC_ARN: !Ref AlertTopicArn
        ALERT_EMAIL: !Ref AlertEmail
        WEEKLY_REPORT: !Ref WeeklyReport
        DELETE_ROOT_SNAPSHOTS: !Ref DeleteRootSnapshots
        RESTORES_TABLE: !Ref Restores
        JOURNAL_TABLE: !Ref Journal
        STATE_STORE: !Ref StateStore
        REPLICA: !Ref Replica
        DRILL_INTERVAL_DAYS: !Ref DrillIntervalDays

Resources:
  ConvergeFunction:
    Type: AWS::Serverless::Function
    Metadata:
      BuildMethod: rust-cargolambda
      BuildProperties: {Binary: converge}
      checkov:
        skip:
          - {id: CKV_AWS_111, comment: Its role creates or adopts a DLM policy whose id is unknown here.}
          - {id: CKV_AWS_115, comment: A new account has no concurrency to reserve.}
          - {id: CKV_AWS_116, comment: The next scheduled run does the work of a lost event.}
          - {id: CKV_AWS_117, comment: It only calls AWS and must work without the cluster's network.}
          - {id: CKV_AWS_173, comment: No setting is secret.}
    Properties:
      FunctionName: etcd-backup-converge
      Description: Keeps the DLM policy and its IAM role as configured
      Events:
        # It also runs as soon as the schedule is created.
        Hourly:
          Type: ScheduleV2
          Properties: {ScheduleExpression: rate(1 hour), OmitName: true, RoleArn: !GetAtt SchedulesRole.Arn}
        PolicyStateChange:
          Type: EventBridgeRule
          Properties: {Pattern: {source: [aws.dlm], detail-type: [DLM Policy State Change]}}
      Policies:
        - !Ref SendAlerts
        - Version: '2012-10-17'
          Statement:
            # An existing role may have a path.
            - Effect: Allow
              Action: [iam:GetRole, iam:ListAttachedRolePolicies, iam:TagRole]
              Resource:
                - !Sub arn:${AWS::Partition}:iam::${AWS::AccountId}:role/${RoleName}
                - !Sub arn:${AWS::Partition}:iam::${AWS::AccountId}:role/*/${RoleName}
            # The function reads the tags of its own role, whose name CloudFormation makes up.
            - Effect: Allow
              Action: iam:ListRoleTags
              Resource: !Sub arn:${AWS::Partition}:iam::${AWS::AccountId}:role/*
            # Whoever writes the trust policy can assume the role. So an adopted role must get the boundary first.
            - Effect: Allow
              Action: [iam:CreateRole, iam:PutRolePermissionsBoundary, iam:UpdateAssumeRolePolicy]
              Resource:
                - !Sub arn:${AWS::Partition}:iam::${AWS::AccountId}:role/${RoleName}
                - !Sub arn:${AWS::Partition}:iam::${AWS::AccountId}:role/*/${RoleName}
              Condition: !If
                - LimitsDlmRole
                - StringEquals:
                    iam:PermissionsBoundary: !If
                      - HasBoundary
                      - - !Ref PermissionsBoundary
                        - !Sub arn:${AWS::Partition}:iam::${AWS::AccountId}:policy/${PermissionsBoundary}
                      - !Sub arn:${AWS::Partition}:iam::aws:policy/service-role/AWSDataLifecycleManagerServiceRole
                - !Ref AWS::NoValue
            - Effect: Allow
              Action: iam:AttachRolePolicy
              Resource:
                - !Sub arn:${AWS::Partition}:iam::${AWS::AccountId}:role/${RoleName}
                - !Sub arn:${AWS::Partition}:iam::${AWS::AccountId}:role/*/${RoleName}
              Condition:
                ArnEquals: {iam:PolicyARN: !Sub 'arn:${AWS::Partition}:iam::${AWS::AccountId}:policy/dlm-policy'}
                StringEquals: !If
                  - LimitsDlmRole
                  - iam:PermissionsBoundary: !If
                      - HasBoundary
                      - - !Ref PermissionsBoundary
                        - !Sub arn:${AWS::Partition}:iam::${AWS::AccountId}:policy/${PermissionsBoundary}
                      - !Sub arn:${AWS::Partition}:iam::aws:policy/service-role/AWSDataLifecycleManagerServiceRole
                  - !Ref AWS::NoValue
            - Effect: Allow
              Action: iam:PassRole
              Resource:
                - !Sub arn:${AWS::Partition}:iam::${AWS::AccountId}:role/${RoleName}
                - !Sub arn:${AWS::Partition}:iam::${AWS::AccountId}:role/*/${RoleName}
              Condition: {StringEquals: {iam:PassedToService: dlm.amazonaws.com}}
            - Effect: Allow
              Action:
                - iam:GetPolicy
                - iam:GetPolicyVersion
                - iam:ListPolicyVersions
                - iam:CreatePolicy
                - iam:CreatePolicyVersion
                - iam:DeletePolicyVersion
              Resource: !Sub arn:${AWS::Partition}:iam::${AWS::AccountId}:policy/dlm-policy
            - Effect: Allow
              Action:
                - dlm:GetLifecyclePolicies
                - dlm:GetLifecyclePolicy
                - dlm:CreateLifecyclePolicy
                - dlm:UpdateLifecyclePolicy
                - dlm:TagResource
                - ec2:DescribeVolumes
              Resource: '*'
            # Its own record, and its messages that SNS hasn't taken yet.
            - Effect: Allow
              Action: [dynamodb:GetItem, dynamodb:PutItem]
              Resource: !GetAtt Restores.Arn
              Condition: {'ForAllValues:StringEquals': {dynamodb:LeadingKeys: [/converge, /converge/outbox]}}
            - !If
              - HasAlertEmail
              - Effect: Allow
                Action: sns:Subscribe
                Resource: !Ref Alerts
                Condition: {StringEquals: {sns:Protocol: email, sns:Endpoint: !Ref AlertEmail}}
              - !Ref AWS::NoValue
            # It ends its own subscription of an earlier AlertEmail. IAM has no condition for the address here.
            - !If
              - HasOwnTopic
              - {Effect: Allow, Action: [sns:ListSubscriptionsByTopic, sns:Unsubscribe], Resource: !Ref Alerts}
              - !Ref AWS::NoValue

  AuditFunction:
    Type: AWS::Serverless::Function
    Metadata:
      BuildMethod: rust-cargolambda
      BuildProperties: {Binary: audit}
      checkov:
        skip:
          - {id: CKV_AWS_115, comment: A new account has no concurrency to reserve.}
          - {id: CKV_AWS_116, comment: The next scheduled run does the work of a lost event.}
          - {id: CKV_AWS_117, comment: It only calls AWS and must work without the cluster's network.}
          - {id: CKV_AWS_173, comment: No setting is secret.}
    Properties:
      FunctionName: etcd-backup-audit
      MemorySize: 512
      Description: Checks that every etcd cluster has recent, complete backups, and alerts if not
      Events:
        Daily:
          Type: ScheduleV2
          Properties: {ScheduleExpression: !Ref AuditSchedule, OmitName: true, RoleArn: !GetAtt SchedulesRole.Arn}
        Changes:
          Type: ScheduleV2
          Properties:
            ScheduleExpression: rate(15 minutes)
            Input: '{"alert":"changes"}'
            OmitName: true
            RoleArn: !GetAtt SchedulesRole.Arn
      Policies:
        - !Ref SendAlerts
        - Version: '2012-10-17'
          Statement:
            - Effect: Allow
              Action:
                - ec2:DescribeVolumes
                - ec2:DescribeSnapshots
                - ec2:DescribeLockedSnapshots
                - ec2:DescribeInstances
                - autoscaling:DescribeAutoScalingGroups
                - dlm:GetLifecyclePolicies
                - dlm:GetLifecyclePolicy
              Resource: '*'
            - Effect: Allow
              Action: dynamodb:Scan
              Resource: !GetAtt Restores.Arn
            # The audit's own records. The function may write no others, because restores trust the table.
            - Effect: Allow
              Action: [dynamodb:GetItem, dynamodb:PutItem]
              Resource: !GetAtt Restores.Arn
              Condition: {'ForAllValues:StringLike': {dynamodb:LeadingKeys: ['*/alerts']}}
            - Effect: Allow
              Action: [dynamodb:Query, dynamodb:PutItem]
              Resource: !GetAtt Journal.Arn
            # The function compares the files that a cluster needs with their replicas, by names, sizes and times.
            - !If
              - HasStateStore
              - Effect: Allow
                Action: s3:ListBucket
                Resource: !Sub arn:${AWS::Partition}:s3:::*
                Condition:
                  StringLike:
                    s3:prefix: ['*/backups/etcd/*', '*/cluster-completed.spec', '*/config', '*/instancegroup/*', '*/pki/*', '*/secrets/*']
              - !Ref AWS::NoValue
            # It can read neither backups nor private keys. ReadBackups explains how these ARNs are made.
            - !If
              - HasStateStore
              - Effect: Allow
                Action: s3:GetObject
                Resource: !Split
                  - ','
                  - !Join
                    - 'arn:*:s3:::'
                    - !Split
                      - s3://
                      - !Join
                        - /*
                        - !Split
                          - //*
                          - !Join
                            - ','
                            - - !Join ['/*/backups/etcd/*/control/etcd-cluster-*,', !Split [',', !Sub '${StateStore}/*/backups/etcd/*/control/etcd-cluster-*']]
                              - !Join ['/*/cluster-completed.spec,', !Split [',', !Sub '${StateStore}/*/cluster-completed.spec']]
              - !Ref AWS::NoValue
            - !If
              - HasStateStore
              - {Effect: Allow, Action: s3:GetBucketVersioning, Resource: !Sub 'arn:${AWS::Partition}:s3:::*'}
              - !Ref AWS::NoValue
            # One of the keys may encrypt the state store.
            - !If
              - HasKmsKeys
              - Effect: Allow
                Action: kms:Decrypt
                Resource: !Split [',', !Join ['', !Split [' ', !Ref KmsKeyArns]]]
                Condition: {StringLike: {kms:ViaService: 's3.*.amazonaws.com'}}
              - !Ref AWS::NoValue
            - !If
              - HasOwnTopic
              - {Effect: Allow, Action: sns:ListSubscriptionsByTopic, Resource: !Ref Alerts}
              - !Ref AWS::NoValue

  RestoreFunction:
    Type: AWS::Serverless::Function
    Metadata:
      BuildMethod: rust-cargolambda
      BuildProperties: {Binary: restore}
      checkov:
        skip:
          - {id: CKV_AWS_115, comment: A new account has no concurrency to reserve.}
          - {id: CKV_AWS_116, comment: The next scheduled run does the work of a lost event.}
          - {id: CKV_AWS_117, comment: It only calls AWS and must work without the cluster's network.}
          - {id: CKV_AWS_173, comment: No setting is secret.}
    Properties:
      FunctionName: etcd-backup-restore
      Description: Checks and restores a cluster's etcd. It can delete no backup of etcd
      MemorySize: !Ref RestoreMemorySize
      # The disk holds a database twice while a restore writes it.
      EphemeralStorage: {Size: 10240}
      # Lambda may deliver an event hours later. By then, another restore could do harm.
      EventInvokeConfig: {MaximumRetryAttempts: 0, MaximumEventAgeInSeconds: 60}
      Events:
        # This resumes unfinished restores, reads backups, checks clusters, locks snapshots, and begins drills.
        EveryMinute:
          Type: ScheduleV2
          Properties:
            ScheduleExpression: rate(1 minute)
            OmitName: true
            RoleArn: !GetAtt SchedulesRole.Arn
            RetryPolicy: {MaximumRetryAttempts: 0}
      Policies:
        - !Ref SendAlerts
        - !Ref ReadBackups
        - !If [HasKmsKeys, !Ref ReadKeys, !Ref AWS::NoValue]
        - Version: '2012-10-17'
          Statement:
            - Effect: Allow
              Action:
                - ec2:DescribeInstances
                - ec2:DescribeInstanceAttribute
                - ec2:DescribeLaunchTemplateVersions
                - ec2:DescribeImages
                - dlm:GetLifecyclePolicies
                - dlm:GetLifecyclePolicy
              Resource: '*'
            - Effect: Allow
              Action: [dynamodb:PutItem, dynamodb:DeleteItem, dynamodb:Scan]
              Resource: !GetAtt Restores.Arn
            # The function only reaches volumes and snapshots with a tag of a control plane or of a restore. The tags of a
            # cluster aren't enough, because the volumes of pods have those, too. These ARNs only match what exists:
            # AWS calls a new resource volume/*, snapshot/* or snapshot/null. A restore moves tags so that each volume
            # always has one of these. IAM ignores the case of keys, so no condition may depend on a tag's value.
            - Effect: Deny
              Action:
                - ec2:CreateTags
                - ec2:DeleteTags
                - ec2:CreateSnapshot
                - ec2:CreateVolume
                - !If [LocksSnapshots, ec2:LockSnapshot, !Ref AWS::NoValue]
              Resource:
                - !Sub arn:${AWS::Partition}:ec2:${AWS::Region}:*:volume/vol-????????*
                - !Sub arn:${AWS::Partition}:ec2:${AWS::Region}:*:snapshot/snap-????????*
              Condition:
                'Null':
                  aws:ResourceTag/k8s.io/role/master: 'true'
                  aws:ResourceTag/k8s.io/role/control-plane: 'true'
                  aws:ResourceTag/k8s.io/etcd/main: 'true'
                  aws:ResourceTag/k8s.io/etcd/events: 'true'
                  aws:ResourceTag/k8s.io/etcd/cilium: 'true'
                  aws:ResourceTag/k8s.io/etcd/leases: 'true'
                  aws:ResourceTag/etcd-backup/restore: 'true'
                  aws:ResourceTag/etcd-backup/cluster: 'true'
                  aws:ResourceTag/etcd-backup/replaced-by: 'true'
            # A role tag isn't enough to read blocks. The snapshots of root volumes have it, and hold the CA's key.
            - Effect: Deny
              Action: [ebs:ListSnapshotBlocks, ebs:GetSnapshotBlock]
              Resource: !Sub arn:${AWS::Partition}:ec2:${AWS::Region}:*:snapshot/*
              Condition:
                'Null':
                  aws:ResourceTag/k8s.io/etcd/main: 'true'
                  aws:ResourceTag/k8s.io/etcd/events: 'true'
                  aws:ResourceTag/k8s.io/etcd/cilium: 'true'
                  aws:ResourceTag/k8s.io/etcd/leases: 'true'
                  aws:ResourceTag/etcd-backup/restore: 'true'
                  aws:ResourceTag/etcd-backup/cluster: 'true'
            # Otherwise it could read any snapshot: it could tag it, or make it the parent of one of its own.
            - Effect: Deny
              Action: [ec2:CreateTags, ebs:StartSnapshot]
              Resource: !Sub arn:${AWS::Partition}:ec2:${AWS::Region}:*:snapshot/snap-????????*
            - Effect: Allow
              Action: ec2:CreateVolume
              Resource:
                - !Sub arn:${AWS::Partition}:ec2:${AWS::Region}:${AWS::AccountId}:volume/*
                - !Sub arn:${AWS::Partition}:ec2:${AWS::Region}::snapshot/*
            - Effect: Allow
              Action: ec2:CreateSnapshot
              Resource:
                - !Sub arn:${AWS::Partition}:ec2:${AWS::Region}:${AWS::AccountId}:volume/*
                - !Sub arn:${AWS::Partition}:ec2:${AWS::Region}::snapshot/*
            - Effect: Allow
              Action: [ec2:CreateTags, ec2:DeleteTags]
              Resource: !Sub arn:${AWS::Partition}:ec2:${AWS::Region}:${AWS::AccountId}:volume/*
            # Only a new volume can get the tag that allows to delete it.
            - Effect: Deny
              Action: ec2:CreateTags
              Resource: !Sub arn:${AWS::Partition}:ec2:${AWS::Region}:${AWS::AccountId}:volume/*
              Condition:
                'Null': {aws:RequestTag/etcd-backup/unused: 'false', ec2:CreateAction: 'true'}
            - Effect: Allow
              Action: ec2:DeleteVolume
              Resource: !Sub arn:${AWS::Partition}:ec2:${AWS::Region}:${AWS::AccountId}:volume/*
              Condition: {'Null': {aws:ResourceTag/etcd-backup/unused: 'false'}}
            # Backups have the tag KubernetesCluster or a real volume, and no tag of a snapshot can be removed.
            - Effect: Allow
              Action: ec2:DeleteSnapshot
              Resource: !Sub arn:${AWS::Partition}:ec2:${AWS::Region}::snapshot/*
              Condition:
                'Null': {aws:ResourceTag/etcd-backup/unused: 'false', aws:ResourceTag/KubernetesCluster: 'true'}
                ArnLikeIfExists: {ec2:ParentVolume: !Sub 'arn:${AWS::Partition}:ec2:*:*:volume/vol-ffffffff'}
            # DLM's snapshots of the root volumes of control-plane nodes, for each of the two role tags. kops gives the
            # instance group and such a name to no etcd volume. A tool may copy them, so other disks' tags are excluded.
            - !If
              - DeletesRootSnapshots
              - Effect: Allow
                Action: ec2:DeleteSnapshot
                Resource: !Sub arn:${AWS::Partition}:ec2:${AWS::Region}::snapshot/*
                Condition:
                  StringLike: {aws:ResourceTag/Name: '*.masters.*'}
                  'Null':
                    aws:ResourceTag/kops.k8s.io/instancegroup: 'false'
                    aws:ResourceTag/k8s.io/role/master: 'false'
                    aws:ResourceTag/aws:dlm:lifecycle-policy-id: 'false'
                    aws:ResourceTag/k8s.io/etcd/main: 'true'
                    aws:ResourceTag/k8s.io/etcd/events: 'true'
                    aws:ResourceTag/k8s.io/etcd/cilium: 'true'
                    aws:ResourceTag/k8s.io/etcd/leases: 'true'
                    aws:ResourceTag/kubernetes.io/created-for/pv/name: 'true'
                    aws:ResourceTag/kubernetes.io/created-for/pvc/name: 'true'
                    aws:ResourceTag/kubernetes.io/created-for/pvc/namespace: 'true'
                    aws:ResourceTag/CSIVolumeName: 'true'
                    aws:ResourceTag/ebs.csi.aws.com/cluster: 'true'
              - !Ref AWS::NoValue
            - !If
              - DeletesRootSnapshots
              - Effect: Allow
                Action: ec2:DeleteSnapshot
                Resource: !Sub arn:${AWS::Partition}:ec2:${AWS::Region}::snapshot/*
                Condition:
                  StringLike: {aws:ResourceTag/Name: '*.masters.*'}
                  'Null':
                    aws:ResourceTag/kops.k8s.io/instancegroup: 'false'
                    aws:ResourceTag/k8s.io/role/control-plane: 'false'
                    aws:ResourceTag/aws:dlm:lifecycle-policy-id: 'false'
                    aws:ResourceTag/k8s.io/etcd/main: 'true'
                    aws:ResourceTag/k8s.io/etcd/events: 'true'
                    aws:ResourceTag/k8s.io/etcd/cilium: 'true'
                    aws:ResourceTag/k8s.io/etcd/leases: 'true'
                    aws:ResourceTag/kubernetes.io/created-for/pv/name: 'true'
                    aws:ResourceTag/kubernetes.io/created-for/pvc/name: 'true'
                    aws:ResourceTag/kubernetes.io/created-for/pvc/namespace: 'true'
                    aws:ResourceTag/CSIVolumeName: 'true'
                    aws:ResourceTag/ebs.csi.aws.com/cluster: 'true'
              - !Ref AWS::NoValue
            - Effect: Deny
              Action: ec2:CreateTags
              Resource: '*'
              Condition: {'Null': {aws:RequestTag/kops.k8s.io/instancegroup: 'false'}}
            - Effect: Allow
              Action: ec2:CreateTags
              Resource: !Sub arn:${AWS::Partition}:ec2:${AWS::Region}::snapshot/*
              Condition: {StringEquals: {ec2:CreateAction: CreateSnapshot}}
            # StartSnapshot needs this for its tags. In recordings of AWS, its ec2:CreateAction is neither StartSnapshot nor
            # CreateSnapshot, but conditions on the requested tags hold.
            - Effect: Allow
              Action: ec2:CreateTags
              Resource: !Sub arn:${AWS::Partition}:ec2:${AWS::Region}:*:snapshot/*
              Condition:
                'Null': {aws:RequestTag/etcd-backup/unused: 'false'}
                ForAllValues:StringLike: {aws:TagKeys: etcd-backup/*}
            # IAM has no condition key for the mode.
            - !If
              - LocksSnapshots
              - Effect: Allow
                Action: ec2:LockSnapshot
                Resource: !Sub arn:${AWS::Partition}:ec2:${AWS::Region}::snapshot/*
                Condition:
                  'Null': {aws:ResourceTag/KubernetesCluster: 'false'}
                  NumericLessThanEquals: {ec2:SnapshotLockDuration: '90'}
              - !Ref AWS::NoValue
            # The data of a restore is written to new snapshots, and read back.
            - Effect: Allow
              Action: ebs:StartSnapshot
              Resource: !Sub arn:${AWS::Partition}:ec2:${AWS::Region}::snapshot/*
              Condition: {'Null': {aws:RequestTag/etcd-backup/restore: 'false'}}
            - Effect: Allow
              Action: [ebs:PutSnapshotBlock, ebs:CompleteSnapshot, ebs:ListSnapshotBlocks, ebs:GetSnapshotBlock]
              Resource: !Sub arn:${AWS::Partition}:ec2:${AWS::Region}::snapshot/*
              Condition: {'Null': {aws:ResourceTag/etcd-backup/restore: 'false'}}
            # Control-plane nodes have the first role tag. Nodes that only run an API server have the second.
            - Effect: Allow
              Action: ec2:TerminateInstances
              Resource: !Sub arn:${AWS::Partition}:ec2:${AWS::Region}:${AWS::AccountId}:instance/*
              Condition: {'Null': {aws:ResourceTag/KubernetesCluster: 'false', aws:ResourceTag/k8s.io/role/master: 'false'}}
            - Effect: Allow
              Action: ec2:TerminateInstances
              Resource: !Sub arn:${AWS::Partition}:ec2:${AWS::Region}:${AWS::AccountId}:instance/*
              Condition: {'Null': {aws:ResourceTag/KubernetesCluster: 'false', aws:ResourceTag/k8s.io/role/apiserver: 'false'}}
            # Errors offer this key if that of the old volumes is gone. A plan also tells it from customer managed keys.
            - Effect: Allow
              Action: kms:DescribeKey
              Resource: !Sub arn:${AWS::Partition}:kms:${AWS::Region}:${AWS::AccountId}:key/*
              Condition: {StringEquals: {kms:RequestAlias: alias/aws/ebs}}
            # EC2 and EBS use the keys on behalf of the function. Only kms:CreateGrant has the second condition's key.
            # The names in kms:ViaService end in amazonaws.com in all partitions, also in China.
            - !If
              - HasKmsKeys
              - Effect: Allow
                Action:
                  - kms:CreateGrant
                  - kms:GenerateDataKey
                  - kms:GenerateDataKeyWithoutPlaintext
                  - kms:ReEncryptFrom
                  - kms:ReEncryptTo
                Resource: !Split [',', !Join ['', !Split [' ', !Ref KmsKeyArns]]]
                Condition:
                  StringEquals:
                    kms:ViaService: !Sub 'ec2.${AWS::Region}.amazonaws.com'
                  BoolIfExists: {kms:GrantIsForAWSResource: 'true'}
              - !Ref AWS::NoValue

  # IAM can allow an alias without its function. The function sees through which of them it was invoked.
  NondestructiveAlias:
    Type: AWS::Lambda::Alias
    Properties:
      Name: nondestructive
      Description: Refuses to begin, resume or cancel a restore, or to accept a change
      FunctionName: !Ref RestoreFunction
      FunctionVersion: $LATEST

  SendAlerts:
    Type: AWS::IAM::ManagedPolicy
    Properties:
      Description: Send alerts about the backups of etcd
      PolicyDocument:
        Version: '2012-10-17'
        Statement:
          - Effect: Allow
            Action: sns:Publish
            Resource: !If [HasOwnTopic, !Ref Alerts, !Ref AlertTopicArn]
          # A topic may be encrypted. Its key can be any.
          - !If
            - HasOwnTopic
            - !Ref AWS::NoValue
            - Effect: Allow
              Action: [kms:GenerateDataKey*, kms:Decrypt]
              Resource: '*'
              Condition: {StringLike: {kms:ViaService: 'sns.*.amazonaws.com'}}

  # The keys would leave no room for the state stores in ReadBackups.
  ReadKeys:
    Type: AWS::IAM::ManagedPolicy
    Condition: HasKmsKeys
    Properties:
      Description: Decrypt the backups of etcd
      PolicyDocument:
        Version: '2012-10-17'
        Statement:
          # EBS needs this to read a snapshot. A plan also asks KMS itself whether a key is enabled.
          - Effect: Allow
            Action: kms:DescribeKey
            Resource: !Split [',', !Join ['', !Split [' ', !Ref KmsKeyArns]]]
          - Effect: Allow
            Action: kms:Decrypt
            Resource: !Split [',', !Join ['', !Split [' ', !Ref KmsKeyArns]]]
            Condition:
              StringLike:
                kms:ViaService:
                  - !Sub ec2.${AWS::Region}.amazonaws.com
                  - s3.*.amazonaws.com

  # These permissions give access to the Secrets in etcd's backups.
  ReadBackups:
    Type: AWS::IAM::ManagedPolicy
    Properties:
      Description: Read the backups of etcd, and remember what is in them
      PolicyDocument:
        Version: '2012-10-17'
        Statement:
          - Effect: Allow
            Action: [ec2:DescribeVolumes, ec2:DescribeSnapshots, ec2:DescribeLockedSnapshots, autoscaling:DescribeAutoScalingGroups]
            Resource: '*'
          - Effect: Allow
            Action: [ebs:ListSnapshotBlocks, ebs:GetSnapshotBlock]
            Resource: !Sub arn:${AWS::Partition}:ec2:${AWS::Region}::snapshot/*
            Condition: {'Null': {aws:ResourceTag/KubernetesCluster: 'false'}}
          - Effect: Allow
            Action: [dynamodb:GetItem, dynamodb:UpdateItem]
            Resource: !GetAtt Restores.Arn
          - !If
            - HasStateStore
            - Effect: Allow
              Action: s3:ListBucket
              Resource: !Sub arn:${AWS::Partition}:s3:::*
              # Without the private keys, new control-plane nodes can't boot. The function only lists their names.
              Condition: {StringLike: {s3:prefix: ['*/backups/etcd/*', '*/cluster-completed.spec', '*/pki/private/*', '*/secrets/encryptionconfig']}}
            - !Ref AWS::NoValue
          - !If
            - HasStateStore
            - Effect: Allow
              Action: s3:GetObject
              # CloudFormation replaces text with Split and Join. From the inside out: append the paths to each state store,
              # remove the second slash if it ended with one, and turn the URLs into ARNs. The delimiter of Join can't have
              # a variable, so the partition is a wildcard.
              Resource: !Split
                - ','
                - !Join
                  - 'arn:*:s3:::'
                  - !Split
                    - s3://
                    - !Join
                      - /*
                      - !Split
                        - //*
                        - !Join
                          - ','
                          - - !Join ['/*/backups/etcd/*,', !Split [',', !Sub '${StateStore}/*/backups/etcd/*']]
                            - !Join ['/*/cluster-completed.spec,', !Split [',', !Sub '${StateStore}/*/cluster-completed.spec']]
            - !Ref AWS::NoValue
          - !If
            - HasStateStore
            - {Effect: Allow, Action: s3:GetBucketVersioning, Resource: !Sub 'arn:${AWS::Partition}:s3:::*'}
            - !Ref AWS::NoValue

  SchedulesRole:
    Type: AWS::IAM::Role
    Properties:
      PermissionsBoundary: !If
        - HasBoundary
        - !If
          - IsBoundaryArn
          - !Ref PermissionsBoundary
          - !Sub arn:${AWS::Partition}:iam::${AWS::AccountId}:policy/${PermissionsBoundary}
        - !Ref AWS::NoValue
      AssumeRolePolicyDocument:
        Version: '2012-10-17'
        Statement:
          - Effect: Allow
            Action: sts:AssumeRole
            Principal: {Service: scheduler.amazonaws.com}
            Condition: {StringEquals: {aws:SourceAccount: !Ref AWS::AccountId}}
      Policies:
        - PolicyName: invoke-functions
          PolicyDocument:
            Version: '2012-10-17'
            Statement:
              - Effect: Allow
                Action: lambda:InvokeFunction
                Resource: !Sub arn:${AWS::Partition}:lambda:${AWS::Region}:${AWS::AccountId}:function:etcd-backup-*

  # Each cluster's latest restores, its accepted Kubernetes cluster, and what is known about its backups. No backup and no
  # rollback depends on it, but without it, a loss of over 7 days ago goes unseen.
  Restores:
    Type: AWS::DynamoDB::Table
    Metadata:
      checkov:
        skip:
          - {id: CKV_AWS_119, comment: AWS encrypts it. A restore must not depend on one more key.}
    DeletionPolicy: Delete
    UpdateReplacePolicy: Delete
    Properties:
      BillingMode: PAY_PER_REQUEST
      PointInTimeRecoverySpecification: {PointInTimeRecoveryEnabled: true}
      AttributeDefinitions: [{AttributeName: cluster, AttributeType: S}]
      KeySchema: [{AttributeName: cluster, KeyType: HASH}]

  # One entry for each day and cluster, for reports. No alert and no restore depends on it.
  Journal:
    Type: AWS::DynamoDB::Table
    Metadata:
      checkov:
        skip:
          - {id: CKV_AWS_119, comment: AWS encrypts it. It has nothing of etcd's data.}
    DeletionPolicy: Delete
    UpdateReplacePolicy: Delete
    Properties:
      BillingMode: PAY_PER_REQUEST
      PointInTimeRecoverySpecification: {PointInTimeRecoveryEnabled: true}
      AttributeDefinitions: [{AttributeName: day, AttributeType: S}, {AttributeName: cluster, AttributeType: S}]
      KeySchema: [{AttributeName: day, KeyType: HASH}, {AttributeName: cluster, KeyType: RANGE}]
      TimeToLiveSpecification: {AttributeName: expires_at, Enabled: true}

  # The name is generated. If a function still runs while the stack is deleted, it creates the log group again. With a
  # fixed name, the next deployment would then fail.
  Logs:
    Type: AWS::Logs::LogGroup
    Metadata:
      checkov:
        skip:
          - {id: CKV_AWS_158, comment: AWS encrypts it. No Secret is logged.}
    DeletionPolicy: Delete
    UpdateReplacePolicy: Delete
    Properties:
      # Auditors ask for a year of drills.
      RetentionInDays: 400

  Alerts:
    Type: AWS::SNS::Topic
    Metadata:
      checkov:
        skip:
          - {id: CKV_AWS_26, comment: Alarms can't use the AWS managed key. AlertTopicArn takes an encrypted topic.}
    Condition: HasOwnTopic
    Properties:
      DisplayName: etcd backups

  AlertSubscription:
    Type: AWS::SNS::Subscription
    Condition: HasAlertEmail
    Properties: {TopicArn: !Ref Alerts, Protocol: email, Endpoint: !Ref AlertEmail}

  # There is no alarm for restore. A person who invokes it sees the errors. It also runs on a schedule, and the audit
  # tells when its checks have stopped, and reports restores that don't end. NoAudit watches the audit, because a
  # single failure among 96 a day does no harm.
  ScheduledFunctionFailed:
    Type: AWS::CloudWatch::Alarm
    Properties:
      AlarmDescription: etcd-backup-converge has failed. The function's log says why.
      AlarmActions: [!If [HasOwnTopic, !Ref Alerts, !Ref AlertTopicArn]]
      Namespace: AWS/Lambda
      MetricName: Errors
      Dimensions: [{Name: FunctionName, Value: !Ref ConvergeFunction}]
      Statistic: Sum
      Period: 300
      # This is longer than an hour, so a function that fails every hour causes one message, and not one each time.
      EvaluationPeriods: 15
      DatapointsToAlarm: 1
      ComparisonOperator: GreaterThanThreshold
      Threshold: 0
      TreatMissingData: notBreaching

  # PagerDuty, Opsgenie and the like only understand alarms. This one ends by itself within minutes, so that the next
  # finding sets it off again. Its end doesn't mean that anything is solved, so it sends no "OK".
  FindingsCritical:
    Type: AWS::CloudWatch::Alarm
    Properties:
      AlarmDescription: !Sub |-
        The audit has a new critical finding. Its message says what to do, and so does this command:
        etcd-backup audit --region ${AWS::Region}
        Or invoke etcd-backup-audit with {"alert":false}
      AlarmActions: [!If [HasOwnTopic, !Ref Alerts, !Ref AlertTopicArn]]
      Namespace: EtcdBackup
      MetricName: NewFindingsCritical
      Statistic: Sum
      Period: 60
      # The metric comes from the log, so it may arrive after its minute was evaluated.
      EvaluationPeriods: 3
      DatapointsToAlarm: 1
      ComparisonOperator: GreaterThanThreshold
      Threshold: 0
      TreatMissingData: notBreaching

  NoAudit:
    Type: AWS::CloudWatch::Alarm
    Properties:
      AlarmDescription: No audit has succeeded for 2 hours, so nobody would hear of a loss. See the log of etcd-backup-audit.
      AlarmActions: [!If [HasOwnTopic, !Ref Alerts, !Ref AlertTopicArn]]
      OKActions: [!If [HasOwnTopic, !Ref Alerts, !Ref AlertTopicArn]]
      Namespace: EtcdBackup
      # Only the audit of every 15 minutes writes this metric, and only after it has published its alerts.
      MetricName: NewFindingsCritical
      Statistic: SampleCount
      Period: 900
      EvaluationPeriods: 8
      ComparisonOperator: LessThanThreshold
      Threshold: 1
      TreatMissingData: breaching
      # There were no audits before the deployment.
      WarmUpConfiguration: {WarmUpPeriodDurationInMinutes: 120, OnlyStartEvaluatingAfterWarmUpPeriodEnds: true}

  Dashboard:
    Type: AWS::CloudWatch::Dashboard
    Properties:
      DashboardName: !Sub etcd-backup-${AWS::Region}
      DashboardBody: !Sub |
        {
          "start": "-P14D",
          "widgets": [
            {"type": "custom", "width": 24, "height": 12,
             "properties": {"title": "etcd backups", "endpoint": "${AuditFunction.Arn}", "updateOn": {"refresh": true}}},
            {"type": "metric", "width": 12, "height": 6,
             "properties": {"title": "Findings", "region": "${AWS::Region}", "stat": "Maximum", "period": 3600,
                            "metrics": [["EtcdBackup", "FindingsCritical"], ["EtcdBackup", "FindingsWarning"]]}},
            {"type": "metric", "width": 12, "height": 6,
             "properties": {"title": "Age of the latest backup in hours", "region": "${AWS::Region}",
                            "metrics": [[{"expression": "SEARCH('{EtcdBackup,Cluster} BackupAgeHours', 'Maximum', 3600)"}]]}}
          ]
        }

Outputs:
  AlertTopic:
    Description: SNS topic for alerts. Subscribe more people or a chat application to it.
    Value: !If [HasOwnTopic, !Ref Alerts, !Ref AlertTopicArn]
  RestoresTable:
    Description: DynamoDB table with the records of restores, and the accepted clusters.
    Value: !Ref Restores
  JournalTable:
    Description: DynamoDB table with what etcd-backup report shows.
    Value: !Ref Journal
