package org.apache.kafka.common.utils;

/**
 * Lets the connectors of MirrorMaker 4.3.2 run in a worker of version 4.4. They get their version from a class of
 * this name, which has since moved to another package.
 */
public class AppInfoParser {
    public static String getVersion() {
        return "4.3.2";
    }
}
