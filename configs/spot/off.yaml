cloud: "off"
endpoint: ""
