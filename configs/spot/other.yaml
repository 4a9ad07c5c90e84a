cloud: other
