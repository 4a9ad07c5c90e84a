cloud: ec2
